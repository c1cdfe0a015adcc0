"""Deleting several resources in one request, through the API and with `rmctl delete`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import httpx2
import pytest

from rmctl.api.http.services import Caller
from rmctl.cli.client import deleting
from rmctl.cli.main import main
from rmctl.resources.deletion import MAX_DELETIONS_PER_REQUEST
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.support.builders import a_bundle, a_job_spec
from tests.support.http_serving import API, TOKEN, USER, ApiServer, a_document, serving

ROUTE = f"{API}/batch/delete"
TOKENS = {TOKEN: Caller("tester"), "limited": Caller("ana", "operator", frozenset({"default"}))}
LOST = "bundle/db: its volumes will be retired: data of db/primary/web; "
LOST += "`rmctl undo bundle/db` brings the data back for 7 days"


@pytest.fixture
def served() -> Iterator[ApiServer]:
    """Bundles `a`, `b` and `c` have no jobs. Bundle `db` has a running job with a volume."""
    with serving(tokens=TOKENS) as server:
        server.put_pool()
        assert server.apply(*(a_document(name=name) for name in "abc")).is_success
        server.store.write(_create_database)
        yield server


def _create_database(tx: Tx) -> None:
    bundle = resources.create(tx, Ref("bundle", "db", "default"), a_bundle())
    spec = a_job_spec(bundle="db", image="db:1", container={"volumes": {"/data": "data"}})
    status = JobStatus(phase="running", node="n")
    resources.create(tx, Ref("job", "db.primary.web", "default"), spec, owner=bundle.uid, status=status)


def bundle(name: str, **fields: Any) -> dict[str, Any]:
    return {"kind": "bundle", "name": name, **fields}


def live_bundles(served: ApiServer) -> list[str]:
    with served.store.read() as tx:
        return [resource.name for resource in resources.list_all(tx, "bundle") if not resource.deleting]


def test_a_batch_is_deleted_and_audited_in_one_commit(served: ApiServer) -> None:
    uids = {item["metadata"]["name"]: item["metadata"]["uid"] for item in served.get("bundles")["items"]}
    commits = served.store.writer.commits
    response = served.client.post(ROUTE, json={"resources": [bundle("b", uid=uids["b"]), bundle("db")]})
    volumes = [{"name": "data", "job": "db/primary/web", "node": "n"}]
    assert response.json()["items"] == [
        bundle("b", project="default", uid=uids["b"], outcome="deleted"),
        bundle("db", project="default", uid=uids["db"], outcome="deleting", warnings=[LOST], deletesVolumes=volumes),
    ]
    assert (served.store.writer.commits - commits, live_bundles(served)) == (1, ["a", "c"])
    messages = [event["message"] for event in served.get("events")["items"]]
    assert messages.count(f"{USER} requested the deletion") == 2


def test_a_skipped_resource_has_the_error_of_a_single_request(served: ApiServer) -> None:
    entries = {
        "bundles/gone": bundle("gone"),
        "pools/local": {"kind": "pool", "name": "local"},
        "bundles/a": bundle("a", uid="other"),
        "bundles/b": bundle("b", resourceVersion="1"),
    }
    *skipped, last = served.client.post(ROUTE, json={"resources": [bundle("c"), *entries.values()][::-1]}).json()[
        "items"
    ]
    assert served.apply(a_document(name="c")).is_success  # the pool's error lists its bundles
    single = [
        served.client.request("DELETE", f"{API}/{path}", json={"preconditions": entries[path]}) for path in entries
    ]
    assert [(item["outcome"], item["error"]) for item in skipped[::-1]] == [("skipped", one.json()) for one in single]
    assert ([response.status_code for response in single], last["outcome"]) == ([404, 409, 409, 409], "deleted")


@pytest.mark.parametrize(
    ("entry", "code", "message"),
    [
        ({"kind": "job", "name": "db.primary.web"}, 403, 'job "db/primary/web": belongs to bundle/db'),
        (bundle("b", project="bank"), 403, 'may not access project "bank"'),
        ({"kind": "pool", "name": "local"}, 403, "may not access pool/local, which is cluster-scoped"),
        ({"kind": "cat", "name": "b"}, 400, 'resources[1].kind: unknown kind "cat"'),
        (bundle("b", project="A B"), 400, 'resources[1].project: "A B" is invalid'),
        (bundle("b", uid=7), 400, "resources[1].uid: expected a string, got 7"),
        (
            bundle("b", resourceVersion="x"),
            400,
            "resources[1].resourceVersion: expected a string containing an integer",
        ),
        (bundle("b", force=True), 400, "resources[1]: unknown field force"),
    ],
)
def test_a_rejected_entry_rejects_the_whole_batch(served: ApiServer, entry: Any, code: int, message: str) -> None:
    with httpx2.Client(headers={"Authorization": "Bearer limited"}, verify=False) as client:
        response = client.post(f"http://127.0.0.1:{served.port}{ROUTE}", json={"resources": [bundle("a"), entry]})
    assert message in response.json()["message"]
    assert (response.status_code, live_bundles(served)) == (code, ["a", "b", "c", "db"])


def test_an_oversized_batch_is_rejected(served: ApiServer) -> None:
    response = served.client.post(ROUTE, json={"resources": [bundle("a")] * (MAX_DELETIONS_PER_REQUEST + 1)})
    assert (response.status_code, response.json()["message"]) == (
        400,
        "resources: expected a list of 1 to 1000 objects",
    )


def test_a_dry_run_predicts_the_outcomes(served: ApiServer) -> None:
    body = {"resources": [bundle("a"), bundle("a"), bundle("db")]}
    predicted = served.client.post(ROUTE, json={**body, "dryRun": True}).json()
    assert live_bundles(served) == ["a", "b", "c", "db"]
    assert predicted == served.client.post(ROUTE, json=body).json()
    assert [item["outcome"] for item in predicted["items"]] == ["deleted", "skipped", "deleting"]


def test_the_command_splits_its_resources_into_batches(
    served: ApiServer, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(deleting, "MAX_DELETIONS_PER_REQUEST", 3)
    monkeypatch.setenv("RMCTL_TOKEN", TOKEN)
    commits, names = served.store.writer.commits, ("a", "gone", "db", "b", "c")
    code = main(["--server", f"http://127.0.0.1:{served.port}", "delete", "bundle", *names, "--no-wait"])
    assert (code, served.store.writer.commits - commits, *capsys.readouterr()) == (
        3,
        2,
        "".join(f"bundle/{name} is being deleted\n" for name in names if name != "gone"),
        f'rmctl: warning: {LOST}\nrmctl: error: (NotFound) bundle "gone" not found in project default\n',
    )


def test_the_command_deletes_the_resources_that_precede_a_rejected_one(
    served: ApiServer, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("RMCTL_TOKEN", TOKEN)
    code = main(["--server", f"http://127.0.0.1:{served.port}", "delete", "bundle/a", "job/db/primary/web", "bundle/b"])
    assert "belongs to bundle/db" in capsys.readouterr().err
    assert (code != 0, live_bundles(served)) == (True, ["b", "c", "db"])
