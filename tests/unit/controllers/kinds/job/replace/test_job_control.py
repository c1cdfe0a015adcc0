"""Cancelling, requeueing, signalling and extending, with the real store and controllers and scripted agents."""

from __future__ import annotations

import pytest

from rmctl.api.http.operations import job_control
from rmctl.api.http.problems import Problem
from rmctl.api.http.services import Caller
from rmctl.api.http.write_rules.extensions import check_extension, record_adjustment
from rmctl.cli.slurm.allocation import PLAN_FILE
from rmctl.controllers.providers.agent_commands import SetTimeLimit, SignalJob, StopJob
from rmctl.controllers.workloads.expansion.bundle_jobs import expand
from rmctl.resources.defaults import EXTEND_MANAGER
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job_fields.control import CancelQueued
from rmctl.resources.labels import PERSONAL_LABEL
from rmctl.resources.names import Ref
from rmctl.resources.owners import personal_project
from rmctl.resources.records.agent_report import Driver
from rmctl.resources.records.effect import Deferred
from rmctl.resources.resource import USER_ANNOTATION
from rmctl.resources.validation import Invalid, parse
from rmctl.store import resources
from rmctl.store.capacity import capacity_audit
from rmctl.store.maintenance import memory_audit
from tests.support.array_fleet import ARRAY, BUNDLE, array_fleet
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.elastic_fleet import DRIVERS, ref_of
from tests.support.job_controls import JOB, RANK_1, control, intercept, starts, state

DROP = {"onRuntimeFailure": "drop"}
WHOLE_NODE = {"requiredCapacity": 2, **DROP}


@pytest.fixture
def fleet(tmp_path, clouds):
    """One node with capacity for two tasks."""
    with array_fleet(tmp_path, clouds) as fleet:
        fleet.apply("pool/local", a_pool())
        fleet.join("n1")
        fleet.hold_tasks()
        yield fleet
        assert memory_audit.verify(fleet.store.writer) == ()
        with fleet.store.read() as tx:
            assert [finding for finding in capacity_audit.audit(tx) if finding.kind in ("ledger", "over")] == []


def submit(fleet, name="a", bundle=(), **entry):
    entry = {"runToCompletion": True, "requirements": WHOLE_NODE, **entry}
    fleet.apply(f"bundle/{name}", a_bundle(a_job_entry("run", **entry), **dict(bundle)))


def cancel_queued(fleet, job=JOB, **fields):
    request, responses = parse(CancelQueued, {"action": "cancelQueued", **fields}), []
    fleet.write(lambda tx: responses.append(job_control.cancel_queued(tx, ref_of(job), request, "ana")))
    return responses[-1]["outcome"], responses[-1]["running"]


def test_a_cancelled_job_has_ended_for_its_dependents_and_its_deletion_timer(fleet):
    submit(fleet, bundle={"deleteAfterSeconds": 60})
    submit(fleet, "ok", after={"a/run": "completed"})
    submit(fleet, "any", after={"a/run": "ended"})
    assert (control(fleet, "cancel"), control(fleet, "cancel")) == ("requested", "unchanged")
    fleet.advance(2)
    status = fleet.get(JOB).status
    assert (status.terminal, status.last_exit.cause, status.last_exit.signal) == (
        "Cancelled: cancelled by ana",
        "cancelled",
        15,
    )
    assert fleet.condition("bundle/a", "Stalled") == ("Cancelled", "it was cancelled by ana")
    assert starts(fleet) == [("a.primary.run", 1), ("any.primary.run", 1)]
    with fleet.store.read() as tx:
        problems = fleet.manager.fleet.status_index.read(tx).alertable(None)
    assert {problem.ref.name for problem in problems}.isdisjoint({"a", "a.primary.run"})
    fleet.advance(301, step=100)
    assert fleet.get("bundle/a").status.delete_at == pytest.approx(status.cancellation.at + 60)


FOLLOWERS = {"job": {}, "gang": {"gang": True, "count": 2, "requirements": DROP}, "array": {"tasks": {"total": 1}}}


def rerun_dependency(fleet):
    """Return the bundles whose jobs have started by the time it has completed."""
    control(fleet, "requeue")
    fleet.advance(2)
    fleet.exit(JOB, 0)
    fleet.advance(2)
    return {job.partition(".")[0] for job, _ in starts(fleet)}


@pytest.mark.parametrize("entry", FOLLOWERS.values(), ids=FOLLOWERS)
def test_a_job_that_is_cancelled_after_its_dependency_failed_does_not_follow_a_retry(fleet, entry):
    submit(fleet)
    submit(fleet, "b", after={"a/run": "completed"}, **entry)
    fleet.exit(JOB, 1)
    outcome = control(fleet, "cancel", "job/b/primary/run")
    assert (outcome, rerun_dependency(fleet)) == ("requested", {"a"})


@pytest.mark.parametrize("entry", FOLLOWERS.values(), ids=FOLLOWERS)
def test_a_slurm_job_whose_dependency_failed_runs_only_if_it_is_restarted_itself(fleet, entry):
    submit(fleet)
    submit(fleet, "b", after={"a/run": "completed"}, files={PLAN_FILE: "{}"}, **entry)
    fleet.exit(JOB, 1)
    assert rerun_dependency(fleet) == {"a"}
    fleet.request("bundle/b", "retriedAt")
    fleet.advance(2)
    assert state(fleet, "job/b/primary/run")[0] == "running"


@pytest.mark.parametrize("is_queued", [False, True])
def test_only_a_restart_runs_a_cancelled_job_again(fleet, is_queued):
    if is_queued:
        submit(fleet, "first")
    submit(fleet)
    control(fleet, "cancel")
    if is_queued:
        fleet.exit("job/first/primary/run", 0)
    before = starts(fleet)
    submit(fleet, command=["other"])
    fleet.request("bundle/a", "retriedAt")
    fleet.restart_server()
    fleet.advance(30, step=10)
    assert (state(fleet), fleet.condition("bundle/a")[0], starts(fleet)) == (
        ("dropped", "Cancelled"),
        "Cancelled",
        before,
    )
    with pytest.raises(Problem, match="it was cancelled"):
        control(fleet, "requeue")
    fleet.request("bundle/a", "restartedAt")
    assert state(fleet) == ("running", "Running")


@pytest.mark.parametrize("entry", [{}, {"gang": True, "count": 2, "requirements": DROP}], ids=["job", "gang"])
def test_stopping_and_starting_does_not_run_a_cancelled_job_again(fleet, entry):
    submit(fleet, **entry)
    control(fleet, "cancel")
    before = starts(fleet)
    fleet.request(JOB, "restartedAt", active=False)
    fleet.apply(JOB, {"active": True})
    fleet.advance(2)
    assert ({job.status.terminal for job in fleet.list("job")}, starts(fleet)) == (
        {"Cancelled: cancelled by ana"},
        before,
    )
    fleet.request(JOB, "restartedAt")
    fleet.wait(fleet.is_running, 5)


def test_cancelling_one_job_leaves_the_rest_of_its_bundle_alone(fleet):
    entries = [a_job_entry(name, requirements=WHOLE_NODE | {"essential": True}) for name in ("run", "second")]
    fleet.apply("bundle/a", a_bundle(*entries))
    control(fleet, "cancel")
    fleet.advance(2)
    assert (state(fleet, "job/a/primary/second"), fleet.condition("bundle/a")[0]) == (
        ("running", "Running"),
        "AllRunning",
    )


def test_a_requeued_job_runs_once_more_behind_the_jobs_that_were_waiting(fleet):
    submit(fleet)
    submit(fleet, "b")
    fleet.advance(1)
    assert [control(fleet, "requeue", attempt=1) for _ in range(2)] == ["requested", "unchanged"]
    fleet.advance(2)
    fleet.exit("job/b/primary/run", 0)
    assert control(fleet, "requeue", attempt=1) == "unchanged"
    assert starts(fleet) == [("a.primary.run", 1), ("b.primary.run", 1), ("a.primary.run", 2)]


@pytest.mark.parametrize(
    "end", [{"code": 0, "cause": "exited"}, {"code": 1, "cause": "exited"}, {"cause": "timeLimit"}]
)
@pytest.mark.parametrize("exits_first", [False, True])
def test_a_requeue_overrides_any_exit_and_waits_for_it(fleet, end, exits_first):
    submit(fleet, timeLimitSeconds=60)
    intercept(fleet, StopJob)
    instance = fleet.get(JOB).status.instance_id
    if not exits_first:
        control(fleet, "requeue", attempt=1)
        fleet.advance(3)
        assert len(starts(fleet)) == 1
    fleet.agents["n1"].report(instance, state="exited", **end)
    fleet.advance(1)
    control(fleet, "requeue", attempt=1)
    fleet.advance(2)
    assert (starts(fleet), fleet.condition("bundle/a")[0]) == (
        [("a.primary.run", 1), ("a.primary.run", 2)],
        "AllRunning",
    )


@pytest.mark.parametrize("first_exit", [None, 0, 1])
def test_a_gang_is_requeued_as_a_whole(fleet, first_exit):
    submit(fleet, gang=True, count=2, requirements=DROP)
    if first_exit is not None:
        fleet.exit(RANK_1, first_exit)
    assert [control(fleet, "requeue", job, attempt=1) for job in (JOB, RANK_1)] == ["requested", "unchanged"]
    fleet.advance(2)
    assert (fleet.is_running(), sorted(attempt for _, attempt in starts(fleet))) == (True, [1, 1, 2, 2])


def test_a_rank_that_is_being_stopped_can_requeue_its_failed_gang(fleet):
    submit(fleet, gang=True, count=2, requirements=DROP)
    intercept(fleet, StopJob)
    fleet.exit(RANK_1, 1)
    assert (fleet.get(JOB).status.phase, control(fleet, "requeue", attempt=1)) == ("stopping", "requested")


def test_a_gang_is_signalled_cancelled_and_restarted_as_a_whole(fleet):
    submit(fleet, gang=True, count=2, requirements=DROP)
    signals = intercept(fleet, SignalJob)
    for _ in range(2):
        control(fleet, "signal", signal="SIGUSR1")
    assert ([signal.signal for signal in signals], len({signal.instance for signal in signals})) == ([10] * 4, 2)
    fleet.exit(JOB, 0)
    control(fleet, "cancel")
    assert [state(fleet, job) for job in (JOB, RANK_1)] == [("dropped", "Cancelled")] * 2
    fleet.request(RANK_1, "restartedAt")
    fleet.wait(fleet.is_running, 5)


@pytest.mark.parametrize("field", [pytest.param("requeue", marks=pytest.mark.night), "preemptible"])
@pytest.mark.parametrize("end", ["drain", "loss", "error"])
def test_requeue_reruns_a_job_after_an_eviction_or_node_loss_but_not_an_error(fleet, field, end):
    fleet.apply("bundle/a", {"pool": "local", "jobs": [{"jobName": "run", "command": ["x"], field: True}]})
    fleet.join("n2")
    if end == "drain":
        fleet.apply("bundle/a", {"jobs": [{"jobName": "run", "command": ["x"], field: True, "runToCompletion": True}]})
        fleet.apply("drain/n1", {"node": "n1", "force": True, "timeoutMs": 1000, "whenEmpty": "keep"})
    elif end == "loss":
        fleet.disconnect("n1")
    else:
        fleet.exit(JOB, 1)
    fleet.advance(400, step=20)
    job = fleet.get(JOB)
    assert (job.status.phase, job.status.node) == (("dropped", None) if end == "error" else ("running", "n2"))
    assert job.spec.priority == (-100 if field == "preemptible" else 0)


def test_a_running_and_a_queued_task_are_cancelled_and_the_others_run_once(fleet):
    fleet.submit({"total": 6, "maxFailures": 1}, requirements={"requiredCapacity": 1})
    outcomes = [control(fleet, "cancel", ARRAY, task=task) for task in (4, 0, 4, 0)]
    fleet.exit_code = lambda _task: 0
    fleet.advance(1)
    fleet.finish(1)
    fleet.finish(2)
    fleet.advance(2)
    assert outcomes == ["requested", "requested", "unchanged", "unchanged"]
    assert [row.result for row in fleet.rows()] == ["Cancelled", "exit 0", "exit 0", "exit 0", "Cancelled", "exit 0"]
    assert dict(fleet.starts) == dict.fromkeys((0, 1, 2, 3, 5), 1)
    status = fleet.get(ARRAY).status
    assert (status.terminal, status.requests) == ("TasksFailed: 2 of 6 tasks failed (2 cancelled)", ())


def test_queued_tasks_are_cancelled_together_and_running_ones_are_spared(fleet):
    fleet.submit({"total": 7, "maxFailures": 1}, requirements={"requiredCapacity": 1})
    control(fleet, "cancel", ARRAY, task=3)  # gives task 2 a row
    assert cancel_queued(fleet, ARRAY) == ("unchanged", [])
    assert cancel_queued(fleet, ARRAY, tasks=[5, 1, 2, 3, 5]) == ("requested", [1])
    assert cancel_queued(fleet, ARRAY, tasks=[5, 1, 2]) == ("unchanged", [1])
    fleet.exit_code = lambda _task: 0
    fleet.finish(0)
    fleet.finish(1)
    fleet.advance(2)
    assert dict(fleet.starts) == dict.fromkeys((0, 1, 4, 6), 1)
    assert fleet.get(ARRAY).status.terminal == "TasksFailed: 3 of 7 tasks failed (3 cancelled)"


def test_a_job_is_cancelled_as_queued_only_until_it_starts(fleet):
    submit(fleet, "a")
    submit(fleet, "b")
    queued = "job/b/primary/run"
    assert [cancel_queued(fleet, job)[0] for job in (JOB, queued)] == ["unchanged", "requested"]
    fleet.advance(1)
    assert (state(fleet)[0], state(fleet, queued)) == ("running", ("dropped", "Cancelled"))


@pytest.mark.parametrize(
    ("tasks", "error"), [([2, 12], "expected 0 to 11, got 12"), ([6, 11], "8 tasks are queued ahead of it")]
)
def test_no_queued_task_is_cancelled_if_one_cannot_be(fleet, monkeypatch, tasks, error):
    monkeypatch.setattr(job_control, "MAX_TASKS_AHEAD", 5)
    fleet.submit(12, requirements={"requiredCapacity": 1})
    with pytest.raises(Problem, match=error):
        cancel_queued(fleet, ARRAY, tasks=tasks)
    assert len(fleet.rows()) == 2


def test_a_task_is_not_interrupted_for_another_one_in_its_batch(fleet):
    fleet.exit_code = lambda task: None if task.index == 1 else 0
    fleet.submit(4, count=1)
    control(fleet, "cancel", ARRAY, task=2)
    fleet.advance(3)
    fleet.finish(1)
    assert [row.result for row in fleet.rows()] == ["exit 0", "exit 0", "Cancelled", "exit 0"]


def test_a_running_or_completed_task_is_requeued_without_using_a_retry(fleet):
    fleet.submit({"total": 2, "retries": 0}, requirements={"requiredCapacity": 1})
    fleet.finish(1)
    for task in (0, 1, 0, 1):
        control(fleet, "requeue", ARRAY, task=task, attempt=1)
    fleet.advance(2)
    assert fleet.results() == [("running", 2, "")] * 2


def test_a_cancelled_array_stops_and_runs_again_only_after_restart_all(fleet):
    fleet.submit(5, requirements={"requiredCapacity": 1})
    control(fleet, "cancel", ARRAY)
    fleet.submit(6, requirements={"requiredCapacity": 1}, command=["other"])
    fleet.request(BUNDLE, "retriedAt")
    fleet.advance(2)
    assert (state(fleet, ARRAY), fleet.results()) == (("dropped", "Cancelled"), [("failed", 1, "Cancelled")] * 2)
    fleet.exit_code = lambda _task: 0
    fleet.request(BUNDLE, "restartedAt", "rerunAt")
    fleet.advance(2)
    assert (state(fleet, ARRAY), fleet.get(ARRAY).status.tasks.completed) == (("completed", "Completed"), 6)


@pytest.mark.parametrize(
    ("request_", "error"),
    [
        ({"action": "cancel", "task": 9}, "task: expected 0 to 8, got 9"),
        ({"action": "cancel", "task": 8}, "6 tasks are queued ahead of it, and the limit is 5"),
        ({"action": "requeue"}, "a requeue needs a task"),
        ({"action": "signal"}, "required if action is signal"),
        ({"action": "signal", "signal": "FOO"}, "expected a signal"),
    ],
)
def test_a_bad_request_stores_nothing(fleet, monkeypatch, request_, error):
    monkeypatch.setattr(job_control, "MAX_TASKS_AHEAD", 5)
    fleet.submit(9, requirements={"requiredCapacity": 1})
    before = fleet.get(ARRAY)
    with pytest.raises((Problem, Invalid), match=error):
        control(fleet, job=ARRAY, **request_)
    assert fleet.get(ARRAY) == before


def set_limit(fleet, seconds, kind):
    if kind == "array":
        fleet.submit(2, timeLimitSeconds=seconds, requirements={"requiredCapacity": 1})
    else:
        submit(fleet, timeLimitSeconds=seconds)
    fleet.advance(2)
    status = fleet.get(ARRAY if kind == "array" else JOB).status
    return status.time_limit_seconds, status.time_limit_pending


@pytest.mark.parametrize("kind", ["job", "array"])
def test_a_higher_limit_shows_once_it_is_confirmed_and_a_lower_one_immediately(fleet, kind):
    assert set_limit(fleet, 600, kind) == (600, None)
    intercept(fleet, SetTimeLimit, Deferred("busy", 1))
    assert set_limit(fleet, 900, kind)[0] == 600
    del fleet.agents["n1"].execute
    fleet.advance(10)
    assert set_limit(fleet, 900, kind) == (900, None)
    fleet.disconnect("n1")
    seconds, pending = set_limit(fleet, 300, kind)
    assert (seconds, "n1" in pending) == (300, True)


@pytest.mark.parametrize("kind", ["job", "array"])
def test_no_extension_overlaps_a_reservation(fleet, kind):
    set_limit(fleet, 600, kind)
    start = rfc3339(int(fleet.clock.time) + 1000)
    fleet.apply("reservation/r", {"pool": "local", "amounts": {"vcpuMilli": 2000}, "start": start, "holder": "x"})
    assert set_limit(fleet, 900, kind) == (900, None)
    assert set_limit(fleet, 1200, kind) == (900, f"a reservation begins on n1 at {start}")
    (bundle,) = fleet.list("bundle")
    longer = parse(BundleSpec, a_bundle(a_job_entry(bundle.spec.jobs[0].job_name, timeLimitSeconds=1300)))
    with fleet.store.read() as tx, pytest.raises(Problem, match="a reservation begins on n1 before then"):
        check_extension(tx, Caller("ana", "member"), bundle, longer)
    fleet.delete("reservation/r")
    fleet.advance(30, step=10)
    assert set_limit(fleet, 1200, kind) == (1200, None)


@pytest.mark.parametrize("kind", ["job", "array"])
def test_a_limit_that_has_already_passed_does_not_stop_the_work(fleet, kind):
    set_limit(fleet, 600, kind)
    fleet.advance(20, step=10)
    assert set_limit(fleet, 10, kind) == (600, "it has already run for longer, so this applies from its next attempt")


def test_only_a_member_is_kept_from_delaying_a_nomination(fleet):
    fleet.apply("pool/local", {"queue": {"backfill": True}})
    submit(fleet, "long", timeLimitSeconds=900, requirements={"requiredCapacity": 1})
    submit(fleet, timeLimitSeconds=600, requirements={"requiredCapacity": 1})
    submit(fleet, "queued")

    def extend(role, seconds):
        spec = parse(BundleSpec, a_bundle(a_job_entry("run", timeLimitSeconds=seconds)))
        with fleet.store.read() as tx:
            check_extension(tx, Caller("ana", role), fleet.get("bundle/a"), spec)

    extend("member", 890)
    extend("operator", 1000)
    with pytest.raises(Problem, match="a queued job is due to start on n1 at"):
        extend("member", 1000)


def test_a_signal_for_a_lost_node_does_not_block_deletion(fleet):
    submit(fleet)
    fleet.disconnect("n1")
    control(fleet, "signal", signal="USR1")
    fleet.delete("bundle/a")
    fleet.advance(400, step=20)
    assert fleet.get("bundle/a") is None


def test_the_warning_must_come_after_the_start():
    spec = parse(BundleSpec, a_bundle(a_job_entry(timeLimitSeconds=60, warning={"signal": "USR1"})))
    with pytest.raises(Invalid, match=r"warning.seconds: must be less than timeLimitSeconds \(60\), got 60"):
        expand("a", spec, {})


@pytest.mark.parametrize("change", ["extension", "priority"])
def test_an_adjustment_does_not_run_a_failed_sibling_again(fleet, change):
    bundle, small = Ref("bundle", "a", personal_project("ana")), {"requiredCapacity": 1, "essential": False, **DROP}
    drivers = (*DRIVERS, Driver("owner"))
    fleet.join("n2", drivers=drivers)

    def spec(seconds=60, **fields):
        entries = (
            a_job_entry("run", timeLimitSeconds=seconds, requirements=small),
            a_job_entry("bad", requirements=small),
        )
        return a_bundle(*entries, **fields)

    def update(document, manager):
        def write(tx):
            live = resources.get(tx, bundle)
            record_adjustment(tx, live, resources.replace(tx, live, document=document), manager)

        fleet.write(write)
        fleet.advance(2)
        return [job for job, _ in starts(fleet)].count("a.primary.bad")

    owner = {"labels": {PERSONAL_LABEL: "true"}, "annotations": {USER_ANNOTATION: "ana"}}
    fleet.write(lambda tx: resources.create(tx, bundle, spec(), **owner))
    agent = fleet.agents["n2"]
    bad = next(start for start in agent.starts if start.job == "a.primary.bad")
    agent.report(bad.instance, state="exited", code=1, cause="exited")
    fleet.advance(1)
    assert (update(spec(90), EXTEND_MANAGER) if change == "extension" else update(spec(priority=5), "kubectl")) == 1
    assert fleet.list("bundle")[0].status.conditions[0].reason == "JobDropped"
    assert update(spec(120), "kubectl") == 2
