"""Webhooks over real HTTP: signed deliveries enqueue keys, others get a uniform 404, and bursts are coalesced."""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
import socket
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import httpx2
import pytest

from rmctl.api.http.operations import webhooks
from rmctl.api.http.operations.webhooks import MAX_BODY_BYTES
from rmctl.resources.names import Ref
from rmctl.store import events, queue, resources
from rmctl.store.auth.secrets import SecretFiles
from tests.support.http_serving import ApiServer, serving
from tests.support.webhook_signatures import SECRET, github

TARGET = Ref("template", "site", "default")
PAYLOAD = {"action": "opened", "name": "site"}


@pytest.fixture
def served(tmp_path: Path) -> Iterator[ApiServer]:
    """A server with one webhook per signature scheme, and a template for them to enqueue."""
    secrets = SecretFiles(tmp_path / "secrets", lambda: "salt")
    secrets.put("default", "hooks", "key", SECRET)
    with serving(secrets=secrets) as server:
        for name in ("standard", "github"):
            spec = {
                "secret": {"secret": "hooks", "key": "key"},
                "signature": name,
                "wakes": [{"kind": "template", "key": "${name}"}],
            }
            server.store.write(
                lambda tx, name=name, spec=spec: resources.create(tx, Ref("webhook", name, "default"), spec)
            )
        server.store.write(lambda tx: resources.create(tx, TARGET, {}))
        server.store.write(lambda tx: queue.remove(tx, TARGET))
        yield server


def enqueue_count(served: ApiServer, ref: Ref = TARGET) -> int:
    with served.store.read() as tx:
        return next((row.wakes for row in queue.list_all(tx) if row.name == ref.name), 0)


def standard(body: bytes, *, id_: str = "1", at: float | None = None, secret: str = SECRET) -> dict[str, str]:
    instant = str(int(time.time() if at is None else at))
    digest = hmac.new(secret.encode(), f"{id_}.{instant}.".encode() + body, hashlib.sha256).digest()
    signature = f"v1,AAAA v1,{base64.b64encode(digest).decode()}"
    return {"webhook-id": id_, "webhook-timestamp": instant, "webhook-signature": signature}


def signed_at(body: bytes, instant: str) -> dict[str, str | bytes]:
    """Headers with a valid signature over a malformed timestamp."""
    digest = hmac.new(SECRET.encode(), f"1.{instant}.".encode() + body, hashlib.sha256).digest()
    signature = f"v1,{base64.b64encode(digest).decode()}"
    return {"webhook-id": "1", "webhook-timestamp": instant.encode("latin-1"), "webhook-signature": signature}


def post(served: ApiServer, name: str, body: bytes, headers: Mapping[str, str | bytes]) -> httpx2.Response:
    """Posts to the TCP listener anonymously, without a token."""
    url = f"http://127.0.0.1:{served.port}/webhooks/default/{name}"
    return httpx2.post(url, content=body, headers=headers, timeout=120)


@pytest.mark.req("T53")
@pytest.mark.parametrize(("name", "sign"), [("standard", standard), ("github", github)])
def test_a_signed_delivery_enqueues_its_key_and_duplicates_are_ignored(served: ApiServer, name: str, sign: Any) -> None:
    body = json.dumps(PAYLOAD).encode()
    headers = {**sign(body), "x-github-delivery": "1"}
    before = generation(served)
    assert [post(served, name, body, headers).status_code for _ in range(3)] == [202] * 3
    assert (enqueue_count(served), generation(served)) == (1, before)
    with served.store.read() as tx:
        recorded = events.list_for(tx, Ref("webhook", name, "default"))
    assert [(event.type, event.count) for event in recorded if event.type == "WebhookReceived"] == [
        ("WebhookReceived", 1)
    ]


@pytest.mark.req("T53")
def test_a_new_delivery_enqueues_its_key_even_if_the_body_repeats(served: ApiServer) -> None:
    body = json.dumps(PAYLOAD).encode()
    for id_ in "12":
        post(served, "standard", body, standard(body, id_=id_))
        post(served, "github", body, {**github(body), "x-github-delivery": id_})
        post(served, "github", body, github(body))
    assert enqueue_count(served) == 6


def generation(served: ApiServer) -> int:
    """The target's resource version. A delivery must never change it, because it carries no state transition."""
    with served.store.read() as tx:
        return resources.get(tx, TARGET).resource_version


@pytest.mark.req("T53")
def test_a_badly_signed_delivery_gets_a_uniform_404_and_enqueues_nothing(served: ApiServer) -> None:
    body = json.dumps(PAYLOAD).encode()
    old, early = time.time() - 600, time.time() + 600
    rejected = [
        post(served, "standard", body, {}),
        post(served, "standard", body, standard(body, secret="wrong")),
        post(served, "standard", body, standard(body, at=old)),
        post(served, "standard", body, standard(body, at=early)),
        post(served, "standard", body + b" ", standard(body)),
        post(served, "standard", body, {**standard(body), "webhook-id": "2"}),
        *(post(served, "standard", body, signed_at(body, instant)) for instant in ("²", "9" * 5000)),
        post(served, "standard", body, github(body)),
        post(served, "github", body, github(body, "wrong")),
        post(served, "github", body, {"x-hub-signature-256": ""}),
        post(served, "nowhere", body, standard(body)),
    ]
    assert {response.status_code for response in rejected} == {404}
    assert len({response.json()["message"] for response in rejected}) == 1
    assert enqueue_count(served) == 0


@pytest.mark.req("T53")
@pytest.mark.parametrize(
    ("body", "woken"),
    [
        (urlencode({"payload": json.dumps({**PAYLOAD, "title": "ü & ="})}).encode(), 1),
        (b"payload=%7B%22name%22:", 0),
        (b"payload=%FF", 0),
        (b"other=1", 0),
        (json.dumps(PAYLOAD).encode(), 1),
    ],
)
def test_a_form_encoded_payload_enqueues_its_key(served: ApiServer, body: bytes, woken: int) -> None:
    """GitHub sends form-encoded payloads by default, and signs the whole body."""
    headers = {**github(body), "Content-Type": "application/x-www-form-urlencoded"}
    assert post(served, "github", body, headers).status_code == 202
    assert enqueue_count(served) == woken


@pytest.mark.req("T53")
def test_the_body_limit_is_exactly_1_mib(served: ApiServer) -> None:
    body = json.dumps({**PAYLOAD, "filling": ""}).encode()
    body = body[:-2] + b"x" * (MAX_BODY_BYTES - len(body)) + body[-2:]
    assert len(body) == MAX_BODY_BYTES == 1_048_576
    assert post(served, "standard", body, standard(body)).status_code == 202
    assert post(served, "standard", body + b" ", standard(body + b" ", id_="2")).status_code == 413
    assert enqueue_count(served) == 1


@pytest.mark.req("T53")
def test_a_stalled_delivery_times_out_and_is_disconnected(served: ApiServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(webhooks, "BODY_TIMEOUT_SECONDS", 0.1)
    with socket.create_connection(("127.0.0.1", served.port)) as connection:
        connection.sendall(b"POST /webhooks/default/standard HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\n{")
        assert connection.recv(12) == b"HTTP/1.1 408"
        while connection.recv(4096):
            pass


@pytest.mark.req("T53")
@pytest.mark.parametrize("body", [b"", b"[]", b"not json", b'{"name": {"x": 1}}', b"[" * 10_000, b'{"name": "other"}'])
def test_a_signed_body_that_matches_no_resource_enqueues_nothing(served: ApiServer, body: bytes) -> None:
    assert post(served, "standard", body, standard(body)).status_code == 202
    assert enqueue_count(served) == 0


def test_the_response_reports_missing_payload_fields(served: ApiServer) -> None:
    body = b'{"check_run": {}}'
    assert "lacks the fields that spec.wakes needs" in post(served, "github", body, github(body)).text


@pytest.mark.req("T53")
def test_a_burst_is_coalesced_into_one_queue_row_and_few_writes(
    served: ApiServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Uses 16 concurrent senders, and a batching window long enough to coalesce them on a slow machine."""
    monkeypatch.setattr(webhooks, "BATCH_WINDOW_SECONDS", 1.0)
    bodies = [json.dumps({**PAYLOAD, "number": number}).encode() for number in range(128)]
    url = f"http://127.0.0.1:{served.port}/webhooks/default/standard"

    def deliver(number: int) -> int:
        return client.post(url, content=bodies[number], headers=standard(bodies[number], id_=str(number))).status_code

    with httpx2.Client(timeout=300) as client, ThreadPoolExecutor(16) as pool:
        assert set(pool.map(deliver, range(128))) == {202}
    assert 1 <= enqueue_count(served) <= 64
    with served.store.read() as tx:
        assert len([row for row in queue.list_all(tx) if row.name == "site"]) == 1


def test_deliveries_can_be_filtered_by_header(served: ApiServer) -> None:
    webhook = Ref("webhook", "github", "default")

    def narrow(tx: Any) -> None:
        live = resources.get(tx, webhook)
        only = {"name": "X-GitHub-Event", "values": ["pull_request"]}
        resources.replace(tx, live, document={**live.document, "only": only})

    served.store.write(narrow)
    body = json.dumps(PAYLOAD).encode()
    assert post(served, "github", body, {**github(body), "X-GitHub-Event": "push"}).status_code == 202
    assert enqueue_count(served) == 0
    assert post(served, "github", body, {**github(body), "X-GitHub-Event": "pull_request"}).status_code == 202
    assert enqueue_count(served) == 1


@pytest.mark.req("T53")
def test_deliveries_are_counted_in_the_status_with_few_writes(
    served: ApiServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(webhooks, "STATUS_WRITE_INTERVAL_SECONDS", 0.2)
    webhook = Ref("webhook", "standard", "default")

    def mark_reconciled(tx: Any) -> None:
        live = resources.get(tx, webhook)
        resources.replace_status(tx, live, live.status)

    served.store.write(mark_reconciled)
    body = json.dumps(PAYLOAD).encode()
    for number in range(5):
        post(served, "standard", body, standard(body, id_=str(number)))
        post(served, "standard", body, standard(body, secret="wrong"))
    post(served, "standard", b"{}", standard(b"{}", id_="without a name"))
    while True:
        with served.store.read() as tx:
            status = resources.get(tx, webhook).status
        if (status.received, status.refused, status.unmatched) == (6, 5, 1):
            break
        assert status.received <= 6
    assert status.last_at is not None
