"""What the server makes of a member's work: whether it can run, how long a grant lasts, and where it has run."""

from __future__ import annotations

import pytest

from rmctl.api.http.envelope import read
from rmctl.api.http.operations import batch
from rmctl.api.http.operations.job_control import control_as
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.resources import patches, writes
from rmctl.api.http.services import Caller
from rmctl.api.http.write_rules.references import References
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.planning.feasibility import check_bundle
from rmctl.resources.defaults import EXTEND_MANAGER
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_fields.control import Control
from rmctl.resources.registry import BY_NAME
from tests.support.array_fleet import array_fleet
from tests.support.queue_stage import QueueStage, a_gpu_bundle, ready

pytestmark = pytest.mark.slow
BEN, OPERATOR = Caller("ben", "member", frozenset({"user--ben"})), Caller("olga", "operator")
NAME = "user--ben/a"
DROP = {"onRuntimeFailure": "drop"}


@pytest.fixture
def stage(tmp_path, clouds):
    with array_fleet(tmp_path, clouds) as fleet:
        fleet.hold_tasks()
        stage = QueueStage(fleet, {"backfill": True, "projects": {"*": {"limits": {"gpu": 3}}}}, nodes=0)
        for name in ("n1", "n2"):
            stage.join(name, 4, runs_owners=True)
        yield stage


def patch(stage, resource, spec, caller=BEN, manager="rmctl-verbs"):
    change = patches.read_patch(patches.STRATEGIC, {"spec": spec}, BY_NAME[resource.ref.kind])
    options = WriteOptions(manager, caller=caller)
    stage.fleet.write(lambda tx: writes.change(tx, resource.ref, change, options, References(tx)))


def requeue(stage, caller=BEN, **fields):
    """Return the job's priority before any controller has run."""
    ref = stage.job(NAME).ref
    stage.fleet.store.write(lambda tx: control_as(tx, ref, Control(action="requeue", **fields), caller))
    priority = stage.job(NAME).spec.priority
    stage.fleet.advance(2)
    return priority


def test_a_job_can_never_run_only_for_reasons_that_do_not_pass(stage):
    def judge(name, gpus, **fields):
        stage.submit(f"user--ben/{name}", gpus, startMode="manual", **fields)
        bundle = stage.get("bundle", f"user--ben/{name}")
        with stage.fleet.store.read() as tx:
            (answer,) = check_bundle(FleetReader(tx, stage.fleet.manager.fleet, 0.0), bundle)
        return answer["never"] and (answer["never"]["reason"], answer["never"]["lacks"])

    stage.submit(NAME, 3, node="n1")
    patch(stage, stage.fleet.get("node/n2"), {"cordoned": True}, OPERATOR)
    assert judge("waits", 3) is None
    assert judge("pinned", 1, node="n2") is None
    assert judge("exempt", 4, preemptible=True, priority=-100) is None
    assert judge("exclusive", 0, exclusive=True) == ("ProjectLimit", ["gpu"])
    assert judge("gang", 2, gang=True, count=2) == ("ProjectLimit", ["gpu"])
    assert judge("large", 5) == ("NoFit", ["gpu"])
    assert judge("memory", 1, requirements={"requiredMemoryMiB": 99_999}) == ("NoFit", ["memoryMiB"])


def test_a_members_update_reports_no_restart_for_the_owner(stage):
    stage.submit(NAME)
    manifest = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": "a", "project": "user--ben"}}
    submission = read(manifest | {"spec": a_gpu_bundle(priority=-1)})
    (result,) = stage.fleet.store.write(lambda tx: batch.apply(tx, [submission], WriteOptions("rmctl", force=True)))
    assert result.interrupted.restarts == ()


@pytest.mark.parametrize(("code", "caller", "priority"), [(0, BEN, 0), (1, BEN, 0), (None, BEN, 9), (0, OPERATOR, 9)])
def test_a_grant_lapses_when_the_member_requeues_a_finished_job(stage, code, caller, priority):
    stage.submit(NAME, seconds=60, priority=9, requirements=DROP)
    if code is not None:
        stage.finish(NAME, code)
    assert requeue(stage, caller) == priority
    job = stage.job(NAME)
    assert (job.spec.priority, job.status.phase, job.status.attempt) == (priority, "running", 2)


@pytest.mark.parametrize(("task", "priority"), [(0, 0), (1, 9)])
def test_a_grant_lapses_when_the_member_requeues_a_finished_task(stage, task, priority):
    stage.submit(NAME, priority=9, tasks=2, count=2)
    stage.fleet.finish(0)
    assert requeue(stage, task=task) == priority


@pytest.mark.parametrize("way", ["bundle", "job", "edit"])
def test_a_grant_lapses_when_the_member_restarts_a_finished_job(stage, way):
    stage.submit(NAME, seconds=60, priority=9)
    stage.finish(NAME)
    edit, restart = {"jobs": [{"jobName": "j", "command": ["other"]}]}, {"restartedAt": rfc3339(stage.fleet.clock.time)}
    patch(stage, stage.job(NAME) if way == "job" else stage.get("bundle", NAME), edit if way == "edit" else restart)
    assert (stage.job(NAME).spec.priority, stage.job(NAME).status.phase) == (0, "running")


@pytest.mark.parametrize(("seconds", "priority"), [(61, 0), (None, 0), (59, 9)])
def test_a_grant_lapses_when_the_member_raises_the_time_limit(stage, seconds, priority):
    stage.submit(NAME, seconds=60, priority=9)
    patch(stage, stage.get("bundle", NAME), {"jobs": [{"jobName": "j", "timeLimitSeconds": seconds}]})
    assert stage.get("bundle", NAME).spec.priority == priority


@pytest.mark.parametrize("way", ["extend", "requeue"])
def test_a_lapse_retries_no_failed_job(stage, way):
    stage.submit(NAME, seconds=60, priority=9, count=2, requirements=DROP)
    stage.finish(NAME)
    stage.finish(NAME, 1)
    if way == "extend":
        longer = {"jobs": [{"jobName": "j", "timeLimitSeconds": 90}]}
        patch(stage, stage.get("bundle", NAME), longer, manager=EXTEND_MANAGER)
    else:
        requeue(stage)
    assert (stage.jobs(NAME)[1].spec.priority, stage.jobs(NAME)[1].status.phase) == (0, "dropped")


def test_a_job_says_that_it_ran_in_another_directory_until_its_next_start(stage):
    stage.submit(NAME, seconds=60, submitDir="/home/ben/d1", node="n1")
    ended = {"state": "exited", "code": 0, "cause": "exited", "fallback_directory": "/data/a"}
    stage.fleet.agents["n1"].report(stage.job(NAME).status.instance_id, **ended)
    stage.fleet.advance(1)
    notice = "could not enter /home/ben/d1, so its files are in n1:/data/a until its bundle is deleted"
    assert ready(stage.job(NAME))[1].endswith(f"; it {notice}")
    assert ready(stage.get("bundle", NAME))[1].endswith(notice)
    requeue(stage)
    assert ready(stage.job(NAME))[1] == "is running on n1"


@pytest.mark.parametrize(
    ("name", "spec", "ending"),
    [
        ("r", {"holder": "team"}, 'on n1, and only a bundle or job named "team", its holder, may use it'),
        ("r", {}, "reservation r holds capacity on n1, and no job may use it until its holder names a bundle"),
        ("shop/r", {"holder": "team"}, "a reservation in another project holds capacity on n1"),
    ],
)
def test_a_waiting_job_names_the_reservation_in_its_way(tmp_path, clouds, name, spec, ending):
    with array_fleet(tmp_path, clouds) as fleet:
        stage = QueueStage(fleet, None)
        stage.reserve(name, 4, **spec)
        stage.submit("a")
        stage.submit("large", 5)
        assert ready(stage.job("a"))[1].endswith(ending)
        assert "reservation" not in ready(stage.job("large"))[1]


def test_why_names_the_reservation_that_a_queued_job_waits_for(stage):
    for name in ("shop/r", "blog/r"):
        stage.reserve(name, 3, holder="team")
    stage.submit(NAME, 2)
    assert stage.fleet.why_of(stage.job(NAME)).headline.endswith("in another project holds capacity on n1.")
