"""A client that is newer than its server."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from rmctl.resources.version import VERSION
from tests.support.cli_runs import CliResult, Rmctl
from tests.support.fake_api import FakeApi, Request, Response, status
from tests.support.http_serving import a_document

HINT = f"the server has version 0.1.0 and this client has {VERSION}; if this is a newer feature, upgrade the server"


def of_version(version: str, response: Response) -> Response:
    return Response(response.body, response.code, {"Rmctl-Version": version})


def create_as_first_release(request: Request) -> Response:
    fields = [
        f"spec.jobs[0].{name}" for name in ("runToCompletion", "tasks") if name in request.body["spec"]["jobs"][0]
    ]
    causes = [{"reason": "FieldValueUnknown", "field": field, "message": f"unknown field {field}"} for field in fields]
    return of_version("0.1.0", status(422, "Invalid", "invalid", causes=causes) if causes else Response({}, 201))


def test_run_omits_an_optional_field_but_not_one_that_the_user_asked_for(api: FakeApi, rmctl: Rmctl) -> None:
    api.on("POST bundles", create_as_first_release)
    run = ("run", "--detach", "--pool", "default", "--name", "a")
    assert rmctl(*run, "--", "true").code == 0
    result = rmctl(*run, "--array", "1-2", "--", "true")
    assert (result.code, "runToCompletion" in result.err) == (2, False)
    assert "unknown field spec.jobs[0].tasks" in result.err
    assert HINT in result.err


@pytest.mark.parametrize(
    ("version", "response", "is_named"),
    [
        ("0.1.0", status(400, "BadRequest", "unknown field projects"), True),
        ("0.1.0", status(404, "NotFound", "there is nothing at this path"), True),
        ("0.2.0", status(404, "NotFound", "path not found: /a"), True),
        ("0.1.0", status(404, "NotFound", "pool/a not found"), False),
        (VERSION, status(400, "BadRequest", "unknown field projects"), False),
    ],
)
def test_an_older_server_is_named_if_it_lacks_a_field_or_route(
    api: FakeApi, rmctl: Rmctl, version: str, response: Response, is_named: bool
) -> None:
    api.on("GET pools", of_version(version, response))
    assert ("upgrade the server" in rmctl("get", "pools").err) is is_named


@pytest.fixture
def old_server(api: FakeApi) -> FakeApi:
    """A 0.2.0 server without bundles, which accepts every batch."""

    def accept(request: Request) -> Response:
        items = [
            {"kind": sent["kind"], "name": sent["metadata"]["name"], "outcome": "created", "object": sent}
            for sent in request.body["documents"]
        ]
        return of_version("0.2.0", Response({"items": items}))

    api.on("GET /version", of_version("0.2.0", Response({})))
    api.on("GET /apis/rmctl/v1", of_version("0.2.0", Response({"resources": []})))
    api.on("POST /apis/rmctl/v1/batch", accept)
    api.on("PATCH bundles/cmp", of_version("0.2.0", Response({})))
    return api


def apply(api: FakeApi, rmctl: Rmctl, file: Path, text: str) -> tuple[CliResult, list[dict[str, Any]]]:
    """Return the result, and the specs in the last batch."""
    file.write_text(text)
    result = rmctl("apply", "-f", str(file), *(("--pool", "default") if "services" in text else ()))
    batches = api.sent("POST", "/apis/rmctl/v1/batch")
    return result, [document["spec"] for batch in batches[-1:] for document in batch.body["documents"]]


def test_a_compose_file_without_volumes_needs_no_new_field(old_server: FakeApi, rmctl: Rmctl, tmp_path: Path) -> None:
    text = 'name: cmp\nservices:\n  w: {image: "busybox:1", ports: ["127.0.0.1:9000-9040:80-120/udp", "70:80"]}'
    result, (spec,) = apply(old_server, rmctl, tmp_path / "compose.yaml", text)
    assert (result.code, result.err.count("warning"), sorted(spec)) == (0, 1, ["jobs", "network", "pool"])
    assert "so each service reserves 0.1 vCPU. Upgrade the server" in result.err
    ports = [f"127.0.0.1:{9000 + offset}:{80 + offset}/udp" for offset in range(41)]
    assert spec["jobs"][0]["requirements"]["requiredHostPorts"] == [*ports, "70:80/tcp"]


@pytest.mark.parametrize(
    ("mount", "declared", "volumes"),
    [("pg:/data", "{}", ["pg"]), ("pg:/data", "{name: shared}", ["pg"]), ("/data", "{}", None)],
)
def test_compose_volumes_fall_back_to_scoped_ones_with_a_warning(
    old_server: FakeApi, rmctl: Rmctl, tmp_path: Path, mount: str, declared: str, volumes: list[str] | None
) -> None:
    text = f'name: cmp\nservices:\n  w: {{image: "db:1", volumes: ["{mount}"]}}\nvolumes: {{pg: {declared}}}'
    result, (spec,) = apply(old_server, rmctl, tmp_path / "compose.yaml", text)
    assert (result.code, spec.get("volumes"), "persistentVolumes" in spec) == (0, volumes, False)
    assert ("are not persistent" in result.err, "keeps the data" in result.err) == (True, False)
    assert ("volume/shared" in result.err) is ("name" in declared)


def test_an_external_volume_is_not_replaced_by_an_empty_one(old_server: FakeApi, rmctl: Rmctl, tmp_path: Path) -> None:
    text = 'name: cmp\nservices:\n  w: {image: "db:1", volumes: ["pg:/data"]}\nvolumes: {pg: {external: true}}'
    result, sent = apply(old_server, rmctl, tmp_path / "compose.yaml", text)
    assert (result.code, sent, "upgrade the server" in result.err) == (2, [], True)


@pytest.mark.parametrize(
    ("job", "is_sent", "warns"),
    [
        ({"command": ["true"]}, False, False),
        ({"image": "db:1"}, False, True),
        ({"image": "db:1", "container": {"volumes": {"/data": "pg"}}}, True, False),
        ({"template": "db"}, True, False),
        ("malformed", True, False),
    ],
)
def test_a_manifests_persistent_volumes_is_omitted_only_if_it_has_no_volumes(
    old_server: FakeApi, rmctl: Rmctl, tmp_path: Path, job: object, is_sent: bool, warns: bool
) -> None:
    document = a_document(spec={"persistentVolumes": True, "jobs": [job]})
    result, (spec,) = apply(old_server, rmctl, tmp_path / "bundle.yaml", json.dumps(document))
    assert ("persistentVolumes" in spec, "warning" in result.err) == (is_sent, warns)


def test_a_server_that_cannot_retire_data_deletes_it_only_with_delete_volumes(api, rmctl, tmp_path) -> None:
    volume = {"apiVersion": "rmctl/v1", "kind": "volume", "metadata": {"name": "pg"}, "spec": {}}
    (manifest := tmp_path / "pg.json").write_text(json.dumps(volume))
    stored = volume | {"status": {"copies": [{"id": "1", "node": "a", "state": "current"}]}}
    api.on("GET volumes/pg", of_version("0.3.0", Response(stored)))
    api.on("POST volumes/pg/operation", of_version("0.3.0", Response({}, 202)))
    delete = ("delete", "-f", str(manifest), "--yes", "--no-wait")
    refused = rmctl(*delete)
    assert (refused.code, "the server is too old to retire the data in volume/pg" in refused.err) == (2, True)
    assert rmctl(*delete, "--delete-volumes").code == 0
    assert [request.body for request in api.sent("POST", "volumes/pg/operation")] == [{"action": "delete"}]
