"""`rmctl protect`: what waits for a protected job, and what goes ahead."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from rmctl.store import resources
from tests.support.array_fleet import array_fleet
from tests.support.queue_stage import QueueStage, a_gpu_bundle

pytestmark = pytest.mark.slow

JOB = "tv.primary.j"


@pytest.fixture
def stage(tmp_path, clouds) -> Iterator[QueueStage]:
    with array_fleet(tmp_path, clouds) as fleet:
        fleet.hold_tasks()
        yield QueueStage(fleet, {"backfill": True})


def protect(stage: QueueStage, seconds: float | None, kind: str = "bundle", name: str = "tv", **spec) -> str:
    resource, until = stage.get(kind, name), rfc3339(stage.fleet.clock.time + (seconds or 0))
    annotations, document = {PROTECTED_UNTIL: until} if seconds else {}, {**resource.document, **spec} if spec else None
    stage.fleet.write(lambda tx: resources.replace(tx, resource, document=document, annotations=annotations))
    return until


@pytest.mark.parametrize(("kind", "name", "shown"), [("bundle", "tv", "bundle/tv"), ("job", JOB, "job/tv/primary/j")])
def test_a_drain_ends_partial_and_an_interruption_moves_the_job(stage, kind, name, shown):
    stage.submit("tv")
    stage.join("n2")
    until = protect(stage, 3600, kind, name)
    stage.fleet.apply("drain/n1", {"node": "n1", "timeoutMs": 20_000})
    stage.fleet.advance(25, step=5)
    status = stage.fleet.get("drain/n1").status
    assert (status.phase, [job.obstacle for job in status.jobs], stage.states("tv")) == (
        "partial",
        ["Protected"],
        ["n1"],
    )
    assert f"tv/primary/j is protected until {until}; run `rmctl protect {shown} --clear`" in status.jobs[0].reason
    stage.fleet.apply("interruption/n1", {"node": "n1"})
    stage.fleet.advance(3)
    assert stage.states("tv") == ["n2"]


def test_a_drain_continues_when_the_protection_is_cleared(stage):
    stage.submit("tv")
    stage.join("n2")
    protect(stage, 3600)
    stage.fleet.apply("drain/n1", {"node": "n1"})
    protect(stage, None)
    stage.fleet.advance(3)
    assert stage.states("tv") == ["n2"]


@pytest.mark.parametrize("update", [{"readyTimeoutSeconds": 20}, {"strategy": "allAtOnce"}])
def test_an_update_starts_when_the_protection_ends_and_does_not_time_out(stage, update):
    stage.submit("tv", count=2)
    before = [job.status.instance_id for job in stage.jobs("tv")]
    until = protect(stage, 100, update=update, jobs=a_gpu_bundle(count=2, env={"NEW": "1"})["jobs"])
    stage.fleet.advance(50, step=10)
    stage.fleet.restart_server()
    stage.fleet.advance(40, step=10)
    assert [job.status.instance_id for job in stage.jobs("tv")] == before
    assert f"is protected until {until}" in stage.why("tv")
    assert f"is protected until {until}" in stage.fleet.condition("bundle/tv")[1]
    stage.fleet.advance(20, step=5)
    assert {job.status.instance_id for job in stage.jobs("tv")}.isdisjoint(before)
    assert (stage.running("tv"), stage.job("tv").status.protection) == (2, None)


def test_a_protected_job_can_be_restarted_by_name_and_deleted(stage):
    stage.submit("tv")
    protect(stage, 3600)
    before = stage.job("tv").status.instance_id
    stage.fleet.request(f"job/{JOB}", "restartedAt")
    assert stage.job("tv").status.instance_id not in (None, before)
    stage.delete("tv")
    assert stage.fleet.list("job") == ()


@pytest.mark.parametrize("fields", [{}, {"tasks": {"total": 1}}], ids=["job", "array"])
def test_a_protected_job_is_preempted_only_afterwards(stage, fields):
    stage.submit("tv", 4, preemptible=True, priority=-100, **fields)
    protect(stage, 40)
    stage.submit("ben")
    stage.fleet.advance(35, step=5)
    assert stage.states("ben") == ["Queued"]
    stage.fleet.advance(35, step=5)
    assert stage.states("ben") == ["n1"]


@pytest.mark.parametrize("cause", ["drain", "update", "forced drain"])
def test_a_protection_aborts_a_move_that_has_not_stopped_the_old_instance(stage, cause):
    stage.submit("tv", migrationStrategy="overlap")
    stage.join("n2")
    source, target = stage.job("tv").status.instance_id, stage.fleet.agents["n2"]
    target._ready = lambda: {"state": "running"}
    if cause == "update":
        stage.submit("tv", migrationStrategy="overlap", env={"NEW": "1"})
    else:
        stage.fleet.apply("drain/n1", {"node": "n1", "force": cause != "drain"})
    move = stage.job("tv").status.move
    assert move.phase == "startingTarget"
    until = protect(stage, 100)
    del target._ready
    if target.instances[move.target].alive:
        target.report(move.target, **target._ready())
    stage.fleet.advance(90, step=10)
    if cause != "forced drain":
        assert (stage.job("tv").status.instance_id, target.instances[move.target].alive) == (source, False)
        waiting = stage.why("tv") if cause == "update" else stage.fleet.get("drain/n1").status.jobs[0].reason
        assert f"is protected until {until}" in waiting
        stage.fleet.advance(20, step=5)
    assert stage.states("tv") == ["n2"]


def test_a_restart_that_waits_for_a_protection_raises_no_alert(stage):
    stage.submit("tv")
    protect(stage, 3600)
    stage.fleet.request("bundle/tv", "restartedAt")
    with stage.fleet.store.read() as tx:
        problems = stage.fleet.manager.fleet.status_index.read(tx).alertable(None)
    assert (stage.fleet.condition("bundle/tv")[0], problems) == ("Protected", [])


@pytest.mark.parametrize("is_cleared", [False, True])
def test_a_template_that_waits_for_a_protection_says_until_when_and_raises_no_alert(stage, is_cleared):
    stage.fleet.apply("template/base", {"env": {"VERSION": "1"}})
    stage.submit("tv", template="base")
    protect(stage, 50)
    stage.fleet.apply("template/base", {"env": {"VERSION": "2"}})
    stage.fleet.advance(10, step=5)
    until = protect(stage, 100)
    stage.fleet.advance(10, step=5)
    with stage.fleet.store.read() as tx:
        problems = stage.fleet.manager.fleet.status_index.read(tx).alertable(None)
    reason, message = stage.fleet.condition("template/base")
    assert (reason, f"is protected until {until}" in message, problems) == ("Protected", True, [])
    if is_cleared:
        protect(stage, None)
    stage.fleet.advance(30 if is_cleared else 120, step=10)
    assert stage.fleet.condition("template/base")[0] == "Valid"


def test_a_template_is_rolled_out_to_its_other_users_during_a_protection(stage):
    stage.fleet.apply("template/base", {"env": {"VERSION": "1"}})
    for name in ("radio", "tv", "web"):
        stage.submit(name, template="base")
    before = {name: stage.job(name).status.instance_id for name in ("radio", "tv", "web")}
    protect(stage, 100)
    stage.fleet.apply("template/base", {"env": {"VERSION": "2"}})
    stage.fleet.advance(40, step=5)
    assert [name for name, instance in before.items() if stage.job(name).status.instance_id == instance] == ["tv"]
    reason, message = stage.fleet.condition("template/base")
    assert (reason, message.partition(":")[0]) == ("Protected", "is waiting for bundle/tv")


@pytest.mark.parametrize("changed", ["node-service/logs", "template/logs"])
def test_a_node_service_that_waits_for_a_protection_says_until_when_and_raises_no_alert(stage, changed):
    stage.join("n2")
    stage.fleet.apply("template/logs", {"env": {"VERSION": "1"}})
    stage.fleet.apply("node-service/logs", {"pool": "local", "job": {"command": ["ship"]}})
    stage.fleet.advance(20, step=5)
    until = protect(stage, 300, "job", stage.fleet.list("job")[-1].name)
    is_template = changed.startswith("template")
    stage.fleet.apply(changed, {"env": {"VERSION": "2"}} if is_template else {"job": {"command": ["ship", "-v"]}})
    stage.fleet.advance(100, step=10)
    with stage.fleet.store.read() as tx:
        problems = stage.fleet.manager.fleet.status_index.read(tx).alertable(None)
    reason, message = stage.fleet.condition(changed)
    assert (reason, f"is protected until {until}" in message, problems) == ("Protected", True, [])
    stage.fleet.advance(300, step=20)
    assert stage.fleet.condition("node-service/logs")[0] == "AllRunning"
    assert stage.fleet.condition("template/logs")[0] == "Valid"


def test_a_node_service_reaches_a_new_node_during_a_protection(stage):
    stage.fleet.apply("node-service/logs", {"pool": "local", "job": {"command": ["ship"]}})
    stage.fleet.advance(20, step=5)
    (job,) = stage.fleet.list("job")
    protect(stage, 300, "job", job.name)
    stage.fleet.apply("node-service/logs", {"job": {"command": ["ship", "-v"]}})
    stage.fleet.restart_server()
    stage.join("n2")
    stage.fleet.advance(60, step=10)
    assert stage.fleet.get("node-service/logs").status.running == 2
    assert stage.fleet.condition("node-service/logs")[0] == "Protected"
    assert stage.get("job", job.name).status.instance_id == job.status.instance_id


def test_a_partial_drain_ends_when_its_node_is_deleted(stage):
    stage.submit("tv")
    protect(stage, 3600)
    stage.fleet.apply("drain/n1", {"node": "n1", "timeoutMs": 1000})
    stage.fleet.advance(4, step=2)
    stage.delete("tv")
    stage.fleet.delete("node/n1")
    stage.fleet.advance(4, step=2)
    assert (stage.fleet.list("node"), stage.fleet.condition("drain/n1")[0]) == ((), "Done")


@pytest.mark.parametrize("force", [False, True])
def test_only_a_forced_drain_terminates_a_protected_job_that_was_stopped(stage, force):
    stage.submit("tv")
    protect(stage, 30)
    stage.fleet.apply(f"job/{JOB}", {"active": False})
    stage.fleet.apply("drain/n1", {"node": "n1", "force": force})
    stage.fleet.advance(4, step=2)
    if not force:
        assert (stage.states("tv"), stage.fleet.get("drain/n1").status.jobs[0].obstacle) == (["n1"], "Protected")
        stage.fleet.advance(30, step=10)
    assert stage.states("tv") == ["Dormant"]


def test_a_protected_service_that_gains_a_schedule_keeps_running(stage):
    stage.submit("tv", restartOn="always")
    before = stage.job("tv").status.instance_id
    protect(stage, 30, jobs=a_gpu_bundle(env={"NEW": "1"}, schedule={"cron": "0 3 * * *", "timeZone": "UTC"})["jobs"])
    assert (stage.states("tv"), stage.job("tv").status.instance_id) == (["n1"], before)
    stage.fleet.advance(40, step=10)
    assert stage.states("tv") == ["Scheduled"]
