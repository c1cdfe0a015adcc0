"""Operator endpoints: effect resolution, forced removal, pausing, secrets, exec and backups."""

from __future__ import annotations

import base64
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.providers.agent_commands import ExecJob
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.effect import Applied, ApplyResult, Deferred, Effect, Rejected, Unknown
from rmctl.store import effects, nodes, queue, resources
from rmctl.store.auth.secrets import SecretFiles
from tests.fixtures.api_servers import api_with_pool  # noqa: F401
from tests.support.builders import a_bundle
from tests.support.http_serving import API, ApiServer, a_document, serving
from tests.support.stores import bypass_writer

START = Effect("StartJob", "start/1/1", "agents", {"x": 1}, target="node-a")
BUNDLE = Ref("bundle", "ch-1", "default")


def create_indeterminate_effect(served: ApiServer) -> str:
    """Create a bundle with an indeterminate effect, and return the effect's ID."""
    assert served.apply(a_document()).status_code == 200

    def write(tx: Any) -> str:
        bundle = resources.get(tx, BUNDLE)
        effects.record(tx, bundle, START)
        (claim,) = effects.claim(tx, "agents", limit=1, token=lambda: "t" * 40)
        return effects.record_result(tx, claim, Unknown("the stream ended")).id

    return served.store.write(write)


def post(served: ApiServer, path: str, body: Any) -> Any:
    return served.client.post(f"{API}/{path}", json=body)


def the_effect(served: ApiServer) -> Any:
    (effect,) = served.get("effects")["items"]
    return effect


def audit_messages(served: ApiServer, **query: Any) -> list[str]:
    items = served.get("events", limit=100, **query)["items"]
    return [event["message"] for event in items if event["type"] == "AuditAppended"]


def test_an_effect_of_unknown_outcome_is_adopted(served: ApiServer) -> None:
    response = post(
        served, "effects/resolve", {"id": create_indeterminate_effect(served), "adopt": "i-77", "reason": "seen there"}
    )
    assert (response.status_code, response.json()["state"], response.json()["externalRef"]) == (200, "applied", "i-77")
    assert any("resolved StartJob start/1/1 as i-77: seen there" in message for message in audit_messages(served))
    again = post(served, "effects/resolve", {"id": response.json()["id"], "absent": True, "reason": "x"})
    assert (again.status_code, "is already applied" in again.json()["message"]) == (409, True)


def test_an_effect_resolved_as_absent_is_retried_from_scratch(served: ApiServer) -> None:
    assert (
        post(
            served, "effects/resolve", {"id": create_indeterminate_effect(served), "absent": True, "reason": "no"}
        ).status_code
        == 200
    )
    effect = the_effect(served)
    assert (effect["state"], effect["attempts"]) == ("pending", 0)


def test_an_effect_claimed_by_a_worker_cannot_be_resolved(served: ApiServer) -> None:
    effect_id = create_indeterminate_effect(served)

    def claim(tx: Any) -> int:
        effects.make_due(tx, "node-a")
        return len(effects.claim(tx, "agents", limit=1, token=lambda: "u" * 40))

    assert served.store.write(claim) == 1
    response = post(served, "effects/resolve", {"id": effect_id, "absent": True, "reason": "no"})
    assert (response.status_code, "is being applied by a worker" in response.json()["message"]) == (409, True)


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ([], "expected an object, got a list"),
        ({"id": "x", "absent": True, "reason": "r"}, "id: expected UID:KEY"),
        ({"id": "u:k", "reason": "r"}, "expected either adopt: REF or absent: true"),
        ({"id": "u:k", "absent": True, "adopt": "x", "reason": "r"}, "expected either adopt: REF or absent: true"),
        ({"id": "u:k", "absent": "yes", "reason": "r"}, "expected either adopt: REF or absent: true"),
        ({"id": "u:k", "adopt": "a\nb", "reason": "r"}, "adopt: expected 1 to 1024 printable characters"),
        ({"id": "u:k", "absent": True}, "reason: required"),
        ({"id": "u:k", "absent": True, "reason": "r" * 1025}, "reason: must be at most 1024 characters"),
        ({"id": "u:k", "absent": True, "reason": "r", "more": 1}, "unknown field more"),
    ],
)
def test_a_resolve_request_is_strictly_validated(served: ApiServer, body: Any, message: str) -> None:
    response = post(served, "effects/resolve", body)
    assert (response.status_code, response.json()["message"].startswith(message)) == (400, True), response.json()


@pytest.mark.req("S3")
def test_a_forced_removal_skips_finalizers_deletes_children_and_lists_possible_leaks(served: ApiServer) -> None:
    effect = create_indeterminate_effect(served)

    def write(tx: Any) -> str:
        bundle = resources.get(tx, BUNDLE)
        job = {"bundle": "ch-1", "role": "primary", "index": 0, "jobName": "encode", "pool": "local", "command": ["x"]}
        requirements = {"requirements": {"requiredCapacity": 1, "onRuntimeFailure": "drop"}}
        ref = Ref("job", "ch-1.primary.encode", "default")
        created = resources.create(tx, ref, {**job, **requirements}, finalizers=("stranger/keeps",), owner=bundle.uid)
        nodes.put_instance(tx, Instance(created.uid, "i1", "primary", "node-a", 1, "ready", pid=42, job=ref.name))
        resources.request_deletion(tx, bundle)
        return created.uid

    uid = served.store.write(write)
    path = "namespaces/default/bundles/ch-1/removal"
    assert post(served, path, {}).status_code == 400
    response = post(served, path, {"reason": "stuck"}).json()
    assert response["left"] == [
        {"of": "job/ch-1/primary/encode", "instance": "i1", "node": "node-a", "pid": 42},
        {"of": "bundle/ch-1", "effect": effect, "kind": "StartJob", "target": "node-a", "state": "indeterminate"},
    ]
    assert served.get("namespaces/default/bundles")["items"] == served.get("namespaces/default/jobs")["items"] == []
    assert (the_effect(served)["state"], the_effect(served)["code"]) == ("rejected", "abandoned")
    findings = served.get("audit/capacity")["findings"]
    assert [finding["message"] for finding in findings] == [
        f"job/ch-1/primary/encode is running as i1, pid 42, but its job does not exist (uid {uid})"
    ]
    messages = audit_messages(served, **{"for": "job/ch-1/primary/encode"})
    assert any("removed by force: stuck" in message for message in messages)


def test_a_reconcile_can_be_requested_and_the_queue_rebuilt(served: ApiServer) -> None:
    served.apply(a_document(spec=a_bundle()))
    served.store.write(lambda tx: [queue.remove(tx, Ref("pool", "local")), queue.remove(tx, BUNDLE)])
    assert post(served, "namespaces/default/bundles/ch-1/reconcile", {}).status_code == 202
    assert [row["name"] for row in served.get("queue")["items"]] == ["ch-1"]
    assert post(served, "queue/rebuild", {}).json()["woken"] == 2
    assert sorted(row["name"] for row in served.get("queue")["items"]) == ["ch-1", "local"]
    assert post(served, "namespaces/default/bundles/nosuch/reconcile", {}).status_code == 404


def test_a_hold_is_reported_and_resuming_runs_an_audit(served: ApiServer) -> None:
    assert served.get("server/hold")["held"] is False
    assert post(served, "server/hold", {"reason": "a storm"}).json()["reason"] == "a storm"
    assert served.get("diagnosis")["held"]["reason"] == "a storm"
    response = post(served, "server/resume", {}).json()
    assert (response["lifted"], response["held"], response["findings"]) == (True, False, [])
    assert post(served, "server/resume", {}).json()["lifted"] is False


@pytest.mark.req("B78")
def test_secrets_can_be_written_and_listed_but_never_read(tmp_path: Path) -> None:
    files = SecretFiles(tmp_path / "secrets", Threads().token)
    with serving(secrets=files) as served:
        path = f"{API}/namespaces/default/secrets"
        put = served.client.put(f"{path}/api/token", json={"value": "sesame-open"})
        assert (put.status_code, put.json()["outcome"], "value" in put.json()) == (200, "created", False)
        assert files.value("default", "api", "token") == "sesame-open"
        assert files.value("other", "api", "token") is None
        listed = served.client.get(path).json()["items"]
        assert [(secret["name"], secret["key"], secret["usedBy"]) for secret in listed] == [("api", "token", [])]
        assert "sesame" not in served.client.get(path).text
        for name, key, body, code in (
            ("api", "t", {"value": ""}, 422),
            ("api", "t", {"value": "a\0b"}, 422),
            ("api", "t", {"value": "x" * 65537}, 422),
            ("api", "t", {"value": 5}, 400),
            ("api", "t", {"value": "x", "more": "sesame"}, 400),
            ("API", "t", {"value": "x"}, 422),
            ("api", "-x", {"value": "x"}, 422),
            ("api", "-x", {"value": "x"}, 422),
        ):
            response = served.client.put(f"{path}/{name}/{key}", json=body)
            assert response.status_code == code, (name, key, response.text)
            assert "sesame" not in response.text
        assert served.client.delete(f"{path}/api/token").status_code == 200
        assert served.client.delete(f"{path}/api/token").status_code == 404
        assert files.keys("default", "api") == ()
        assert not list((tmp_path / "secrets").rglob("api*"))


EXEC_OUTCOMES: list[tuple[ApplyResult, int]] = [
    (Applied("x", {"code": 3, "signal": 0, "output": b"o", "error": b"e", "truncated": False, "timedOut": False}), 200),
    (Rejected("no such instance runs here"), 409),
    (Deferred("node-a is not connected", 5.0), 503),
    (Unknown("it took too long"), 504),
]


@pytest.mark.parametrize(("outcome", "code"), EXEC_OUTCOMES)
def test_each_exec_outcome_maps_to_a_status_code(outcome: ApplyResult, code: int) -> None:
    commands: list[tuple[str, ExecJob, float]] = []

    def run(node: str, command: ExecJob, seconds: float) -> ApplyResult:
        commands.append((node, command, seconds))
        return outcome

    with serving(execute=run) as served:
        job = {"bundle": "b", "role": "primary", "index": 0, "jobName": "j", "pool": "local", "command": ["x"]}
        requirements = {"requirements": {"requiredCapacity": 1, "onRuntimeFailure": "drop"}}

        def write(tx: Any) -> None:
            created = resources.create(tx, Ref("job", "b.primary.j", "default"), {**job, **requirements})
            nodes.put_instance(tx, Instance(created.uid, "i1", "primary", "node-a", 1, "ready", job="b.primary.j"))
            nodes.put_instance(tx, Instance(created.uid, "i0", "primary", "lost-node", 3, "ready", job="b.primary.j"))
            resources.replace_status(tx, created, created.status.model_copy(update={"instance_id": "i1"}))

        served.store.write(write)
        body = {"command": ["echo", "x"], "timeoutSeconds": 2, "input": base64.b64encode(b"in").decode()}
        response = post(served, "namespaces/default/jobs/b.primary.j/exec", body)
        assert response.status_code == code, response.text
        ((node, command, seconds),) = commands
        assert (node, command.instance, command.argv, command.input, seconds) == (
            "node-a",
            "i1",
            ("echo", "x"),
            b"in",
            7.0,
        )
        if code == 200:
            assert (response.json()["code"], base64.b64decode(response.json()["stdout"])) == (3, b"o")
        for bad in (
            {},
            {"command": []},
            {"command": [""]},
            {"command": ["a\0"]},
            {"command": ["a"], "timeoutSeconds": 0},
        ):
            assert post(served, "namespaces/default/jobs/b.primary.j/exec", bad).status_code == 400
        assert post(served, "namespaces/default/jobs/none.primary.j/exec", body).status_code == 404


def test_a_backup_is_recorded_only_after_the_client_confirms_it(served: ApiServer) -> None:
    assert served.client.post(f"{API}/backup/kept", json={"sha256": "0" * 64, "file": "x"}).status_code == 404
    response = served.client.post(f"{API}/backup", json={})
    assert response.content.startswith(b"SQLite format 3\0")
    assert "sha256" not in served.get("backup")
    digest = response.headers["Rmctl-Backup-Sha256"]
    assert post(served, "backup/kept", {"sha256": digest, "file": "/b\n.db"}).status_code == 200
    assert (served.get("backup")["sha256"], served.get("backup")["where"]) == (digest, "/b\\n.db")


@pytest.mark.req("T28")
def test_a_lost_queue_is_rebuilt_from_stored_resources(served: ApiServer) -> None:
    """Every resource is enqueued, orphaned keys are dropped, and the rebuild is audited."""
    served.apply(a_document())
    stored = [(kind, item["metadata"]["name"]) for kind in ("pool", "bundle", "job") for item in listed(served, kind)]

    def lose(tx) -> None:
        for row in queue.list_all(tx):
            queue.remove(tx, Ref(row.kind, row.name, row.project))
        queue.enqueue(tx, Ref("bundle", "gone", "default"))

    served.store.write(lose)
    response = post(served, "queue/rebuild", {}).json()
    rows = served.get("queue")["items"]
    assert len(stored) == 2
    assert sorted((row["kind"], row["name"]) for row in rows) == sorted(stored)
    assert (response["woken"], response["dropped"]) == (len(stored), 1)
    assert any("rebuilt the queue" in message for message in audit_messages(served))


def listed(served: ApiServer, kind: str) -> list[Any]:
    items: list[Any] = served.get(f"{kind}s")["items"]
    return items


def test_the_records_audit_compares_the_cache_with_the_database(served: ApiServer) -> None:
    bundle = served.store.write(lambda tx: resources.create(tx, BUNDLE, a_bundle()))
    assert served.get("audit/records")["findings"] == []
    with bypass_writer(served.store) as direct_tx:
        resources.replace(direct_tx, bundle, annotations={"note": "new"})
    assert [(finding["kind"], finding["where"]) for finding in served.get("audit/records")["findings"]] == [
        ("memory", "bundle/ch-1")
    ]
