"""Uploading blobs, and referring to them in specs."""

from __future__ import annotations

import random
import socket
from collections.abc import Iterator

import httpx2
import pytest

from rmctl.api.http.services import Caller
from rmctl.resources.quantities import MIB
from rmctl.store.specs import blobs
from tests.support.archives import Packed, member, packed
from tests.support.builders import a_bundle, a_job_entry
from tests.support.http_serving import API, TOKEN, ApiServer, a_document, serving

TOKENS = {TOKEN: Caller("ben"), "viewer": Caller("vi", "viewer"), "lab": Caller("ana", "operator", frozenset({"lab"}))}
SMALL = packed(member("a", b"1"))


@pytest.fixture
def served() -> Iterator[ApiServer]:
    with serving(tokens=TOKENS, max_blob_bytes=7 * MIB, total_blob_bytes=8 * MIB) as server:
        yield server


def path(blob: Packed, project: str = "default") -> str:
    return f"{API}/namespaces/{project}/blobs/{blob.digest}"


def stored_bytes(served: ApiServer) -> int:
    with served.store.read() as tx:
        return blobs.total_bytes(tx)


def status_before_body(served: ApiServer, header: str) -> bytes:
    with socket.create_connection(("127.0.0.1", served.port), 30) as connection:
        head = f"PUT {path(SMALL)} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {TOKEN}\r\n{header}\r\n\r\n"
        connection.sendall(head.encode())
        return connection.recv(4096).split()[1]


def test_a_blob_is_stored_once_and_an_upload_past_a_limit_is_rejected_unread(served: ApiServer) -> None:
    blob = packed(member("model", random.Random(0).randbytes(5 * MIB)))
    missing = served.client.head(path(blob))
    assert (missing.status_code, missing.headers["Rmctl-Blob-Limit"]) == (404, str(7 * MIB))
    assert [served.client.put(path(blob), content=blob.data).status_code for _ in range(2)] == [201, 200]
    assert [served.client.head(path(blob, project)).status_code for project in ("default", "lab")] == [200, 404]
    with served.store.read() as tx:
        stored = blobs.find(tx, "default", blob.digest)
        assert b"".join(blobs.find_chunk(tx, stored, number) for number in range(stored.chunks)) == blob.data
    headers = (f"Content-Length: {7 * MIB + 1}", f"Content-Length: {3 * MIB}", "Transfer-Encoding: chunked")
    assert [status_before_body(served, header) for header in headers] == [b"413", b"507", b"411"]
    assert stored_bytes(served) == len(blob.data)


def test_a_project_is_limited_to_its_share_and_deleting_a_bundle_frees_space() -> None:
    first, second, third = (packed(member("a", random.Random(seed).randbytes(2000))) for seed in range(3))
    with serving(total_blob_bytes=5000, project_blob_bytes=3000) as served:

        def put(blob: Packed, project: str) -> int | str:
            response = served.client.put(path(blob, project), content=blob.data)
            return response.status_code if response.is_success else response.json()["message"]

        assert [put(first, "default"), put(second, "default"), put(second, "lab"), put(third, "shop")] == [
            201,
            'cannot store 1 MiB: blobs in project "default" are using 1 MiB, limit 1 MiB',
            201,
            "cannot store 1 MiB: blobs are using 1 MiB, limit 1 MiB",
        ]
        assert served.apply(a_document("template", "t", {"files": {".": {"blob": first.digest}}})).is_success
        assert put(third, "shop") != 201
        assert served.client.delete(f"{API}/namespaces/default/templates/t").is_success
        assert (put(third, "shop"), served.client.head(path(first)).status_code) == (201, 404)


def test_an_invalid_or_unauthorized_upload_stores_nothing(served: ApiServer) -> None:
    unsafe = packed(member("../a"))
    uploads = (unsafe, unsafe._replace(data=SMALL.data), SMALL._replace(digest="sha256:ab"))
    assert [served.client.put(path(blob), content=blob.data).json()["message"] for blob in uploads] == [
        "body: the archive has a path outside its directory: '../a'",
        f"body: the archive has the digest {SMALL.digest}",
        'digest: expected sha256: and 64 lowercase hex digits, got "sha256:ab"',
    ]
    with httpx2.Client(base_url=f"http://127.0.0.1:{served.port}") as client:

        def codes(token: str, project: str) -> list[int]:
            client.headers["Authorization"] = f"Bearer {token}"
            url = path(SMALL, project)
            return [client.head(url).status_code, client.put(url, content=SMALL.data).status_code]

        assert (codes("viewer", "lab"), codes("lab", "default"), stored_bytes(served)) == ([403] * 2, [403] * 2, 0)
        assert codes("lab", "lab") == [404, 201]


def test_a_spec_needs_its_blobs_in_its_own_project_unless_a_dry_run_declares_them(served: ApiServer) -> None:
    served.put_pool()
    files = {".": {"blob": SMALL.digest}}
    documents = a_document(spec=a_bundle(a_job_entry(files=files))), a_document("template", "t", {"files": files})
    assert served.client.put(path(SMALL, "lab"), content=SMALL.data).is_success
    message = f'blob {SMALL.digest[:19]} not found in project "default"'
    causes = served.apply(*documents).json()["details"]["causes"]
    assert [(cause["field"], cause["message"]) for cause in causes] == [
        ("spec.jobs[0].files...blob", message),
        ("spec.files...blob", message),
    ]

    def codes(headers: dict[str, str]) -> list[int]:
        routes, body = ("batch?dryRun=All", "plan", "batch"), {"documents": documents}
        return [served.client.post(f"{API}/{route}", json=body, headers=headers).status_code for route in routes]

    assert codes({}) == codes({"Rmctl-Pending-Blobs": f"sha256:{'0' * 12},"}) == [422] * 3
    assert codes({"Rmctl-Pending-Blobs": f"sha256:0, {SMALL.digest[:19]}"}) == [200, 200, 422]
    assert served.apply(*documents, project="lab").is_success
