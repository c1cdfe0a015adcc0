"""Reconciling cron jobs: when each run starts, and how its outcome is recorded."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

import pytest

from rmctl.controllers.runtime.decision import Decision
from rmctl.resources.kinds.job import Run
from tests.support.job_stage import Stage, a_job, a_pool_resource, begun

MINUTE, HOUR, DAY = 60, 3600, 86_400
MIDNIGHT = datetime.fromisoformat("2026-12-24T00:00:00+00:00").timestamp()
NIGHTLY = {"cron": "0 3 * * *"}


def stage(now: float = MIDNIGHT, schedule: dict[str, object] | None = None, **spec: object) -> Stage:
    """Return a harness with a newly applied cron job."""
    on = Stage(a_job(schedule=schedule or NIGHTLY, **spec), now=now).node("node-a").node("node-b")
    on.settle()
    return on


def at(on: Stage, hour: float, day: int = 0) -> Stage:
    """Reconcile at the given hour and day, counted from MIDNIGHT."""
    on.now = MIDNIGHT + day * DAY + hour * HOUR
    on.run()
    return on


def status(on: Stage) -> tuple[str, str] | None:
    ready = on.said()
    return None if ready is None else ready[:2]


def runs(on: Stage) -> list[tuple[float, str]]:
    """Return the hour and outcome of each finished run, oldest first."""
    clock = on.job.status.schedule
    assert clock is not None
    return [((run.time - MIDNIGHT) / HOUR, run.outcome) for run in reversed(clock.runs)]


def open_run(on: Stage) -> Run | None:
    clock = on.job.status.schedule
    assert clock is not None
    return clock.run


def started(on: Stage) -> list[str]:
    return [effect.request["runTime"] for effect in on.effects.values() if effect.kind == "StartJob"]


def types(decision: Decision) -> list[tuple[str, str]]:
    return [(event.type, event.message) for event in decision.events if event.type.startswith("Run")]


def test_apply_starts_no_run_and_reports_the_next_run_time() -> None:
    on = stage()
    assert on.said() == ("True", "Scheduled", "next run at 2026-12-24T03:00:00Z")
    assert (on.job.status.phase, on.allocations, on.effects) == ("scheduled", {}, {})
    assert on.run().requeue_after == pytest.approx(3 * HOUR, abs=0.01)


def test_a_run_starts_on_schedule_and_releases_its_capacity_on_success() -> None:
    on = at(stage(command=["report", "${run.time}", "$${run.time}"], env={"AT": "${run.time}"}), 3)
    (start,) = on.effects.values()
    assert start.request["runTime"] == "2026-12-24T03:00:00Z"
    assert start.request["spec"]["command"] == ["report", "2026-12-24T03:00:00Z", "$${run.time}"]
    assert start.request["spec"]["env"] == {"AT": "2026-12-24T03:00:00Z"}
    assert "schedule" not in start.request["spec"]
    assert status(on) == ("True", "Running")
    begun(on)
    assert on.said() == ("True", "Running", "runs on node-a")
    on.after(41).ended(code=0, ran=41)
    on.settle()
    assert on.said() == ("True", "Scheduled", "next run at 2026-12-25T03:00:00Z; last run took 41s")
    assert (runs(on), on.allocations) == ([(3, "succeeded")], {})
    at(on, 3, day=1)
    assert started(on) == ["2026-12-24T03:00:00Z", "2026-12-25T03:00:00Z"]


def test_the_backup_never_runs() -> None:
    on = at(stage(role="backup", index=1), 3)
    assert on.effects == {}
    assert on.said() == ("True", "Dormant", "is stopped: only the primary copy runs at the times of the schedule")


def test_a_failed_run_is_retried_and_the_next_run_starts_on_time() -> None:
    on = at(stage(requirements={"maxRestartsPerHour": 2}), 3)
    for tries in range(2):
        begun(on)
        assert status(on) == (("False", "Recovering") if tries else ("True", "Running"))
        on.ended(code=1)
        assert status(on) in (("False", "Recovering"), ("False", "CrashLooping"))
        on.now = on.job.status.next_start_at or 0
        on.run()
    begun(on)
    assert types(on_end(on)) == [("RunFailed", "exit 1")]
    assert on.settle().events == ()
    assert on.said() == (
        "False",
        "RunFailed",
        "run of 2026-12-24T03:00:00Z failed: exit 1 after 2.5s; next run at 2026-12-25T03:00:00Z",
    )
    assert (on.job.status.terminal, on.job.status.phase, len(started(on))) == (None, "scheduled", 3)
    assert set(started(on)) == {"2026-12-24T03:00:00Z"}
    begun(at(on, 3, day=1))
    assert status(on) == ("False", "RunFailed")
    on.ended(code=1)
    assert status(on) == ("False", "RunFailed"), (
        "the reason must stay stable across retries so that only one alert is sent"
    )
    on.now = on.job.status.next_start_at or 0
    on.run()
    begun(on).ended(code=0)
    on.settle()
    assert status(on) == ("True", "Scheduled")
    assert runs(on) == [(3, "failed"), (27, "succeeded")]


def on_end(on: Stage, code: int = 1) -> Decision:
    """Report that the instance exited, and return the next reconcile's decision."""
    on.told("exited", code=code, ran_seconds=2.5)
    return on.run()


def test_drop_allows_one_attempt_per_run() -> None:
    on = begun(at(stage(requirements={"onRuntimeFailure": "drop"}), 3))
    assert types(on_end(on)) == [("RunFailed", "exit 1")]
    on.settle()
    assert (status(on), on.job.status.terminal) == (("False", "RunFailed"), None)
    assert on.condition("Stalled") is None
    assert len(started(at(on, 3, day=1))) == 2


def test_a_run_longer_than_an_hour_gets_no_extra_retries() -> None:
    on = at(stage(requirements={"maxRestartsPerHour": 1}), 3)
    begun(on).after(2 * HOUR).ended(ran=2 * HOUR)
    on.now = on.job.status.next_start_at or 0
    on.run()
    begun(on).after(2 * HOUR).ended(ran=2 * HOUR)
    on.settle()
    assert runs(on) == [(3, "failed")]


@pytest.mark.parametrize(("hour", "expected"), [(3.9, [27.0]), (4.1, [])])
def test_only_the_latest_missed_run_is_started_and_only_within_its_deadline(hour: float, expected: list[float]) -> None:
    on = at(stage(), hour, day=1)
    run = open_run(on)
    assert ([] if run is None else [(run.time - MIDNIGHT) / HOUR]) == expected
    assert runs(on) == ([] if expected else [(27, "missed")])
    if not expected:
        problem = "run of 2026-12-25T03:00:00Z did not start: the server was down or paused"
        assert on.said() == ("False", "RunMissed", f"{problem}; next run at 2026-12-26T03:00:00Z")


def test_an_unschedulable_run_is_skipped_at_its_start_deadline() -> None:
    on = at(stage(requirements={"requiredCapacity": 40}), 3)
    assert status(on) == ("False", "NoFit")
    at(on, 3.99)
    assert open_run(on) is not None
    on.now = MIDNIGHT + 4 * HOUR
    ((type_, why),) = types(on.run())
    assert (type_, runs(on)) == ("RunSkipped", [(3, "missed")])
    assert "vcpu" in why
    assert status(on) == ("False", "RunMissed")


def test_a_pending_run_is_superseded_by_the_next_one() -> None:
    on = at(stage(schedule={"cron": "*/15 * * * *"}, requirements={"requiredCapacity": 40}), 0.25)
    at(on, 0.5)
    at(on, 0.75)
    run, clock = open_run(on), on.job.status.schedule
    assert run is not None
    assert clock is not None
    assert (run.time, runs(on), clock.runs[0].skipped) == (MIDNIGHT + 0.75 * HOUR, [(0.5, "missed")], 1)


def test_later_runs_are_skipped_while_a_run_is_in_progress() -> None:
    on = begun(at(stage(schedule={"cron": "0 * * * *"}), 1))
    on.now = MIDNIGHT + 2 * HOUR
    assert types(on.run()) == [("RunSkipped", "the previous run is still going")]
    assert on.run().events == ()
    at(on, 3)
    assert status(on) == ("True", "Running")
    on.after(60).ended(code=0)
    on.settle()
    clock = on.job.status.schedule
    assert clock is not None
    assert (len(started(on)), runs(on), clock.runs[0].skipped) == (1, [(1, "succeeded")], 2)
    assert len(started(at(on, 4))) == 2


def test_overlap_replace_stops_the_old_run_first() -> None:
    on = begun(at(stage(schedule={"cron": "0 * * * *", "overlap": "replace"}), 1))
    old = on.instance_id
    at(on, 2)
    assert [effect.kind for effect in on.effects.values()] == ["StartJob", "StopJob"]
    assert (status(on), runs(on)) == (("False", "Stopping"), [(1, "stopped")])
    on.told("exited", old, signal=15).run()
    assert started(on) == ["2026-12-24T01:00:00Z", "2026-12-24T02:00:00Z"]
    begun(on).ended(code=0)
    on.settle()
    assert status(on) == ("True", "Scheduled")


def test_no_run_is_repeated_when_the_clock_is_set_back() -> None:
    on = begun(at(stage(), 3))
    on.ended(code=0)
    at(on, 2.5)
    at(on, 3)
    at(on, 3.5)
    assert len(started(on)) == 1
    assert on.said() == ("True", "Scheduled", "next run at 2026-12-25T03:00:00Z; last run took 2.5s")


def test_a_clock_that_was_years_ahead_does_not_stop_the_schedule() -> None:
    on = begun(at(stage(), 3, day=4000))
    on.ended(code=0)
    at(on, 2)
    at(on, 3)
    assert started(on)[-1] == "2026-12-24T03:00:00Z"


def test_restart_triggers_a_run_without_affecting_the_schedule() -> None:
    on = stage()
    on.now = MIDNIGHT + HOUR
    on.spec(restartedAt="2026-12-24T01:00:00Z").run()
    assert started(on) == ["2026-12-24T01:00:00Z"]
    begun(on).ended(code=0)
    on.settle()
    assert on.said() == ("True", "Scheduled", "next run at 2026-12-24T03:00:00Z; last run took 2.5s")
    assert len(started(at(on, 3))) == 2


def test_stop_suspends_the_schedule_and_start_does_not_backfill() -> None:
    on = stage().spec(active=False)
    on.settle()
    assert status(on) == ("True", "Dormant")
    at(on, 3)
    on.spec(active=True)
    at(on, 3.5)
    assert (on.effects, on.said()) == ({}, ("True", "Scheduled", "next run at 2026-12-25T03:00:00Z"))


def test_stop_lets_a_run_finish_and_stop_now_ends_it() -> None:
    on = begun(at(stage(), 3)).spec(active=False)
    on.settle()
    assert status(on) == ("True", "Running")
    on.spec(restartedAt="2026-12-24T03:00:05Z").run()
    assert [effect.kind for effect in on.effects.values()] == ["StartJob", "StopJob"]
    on.told("exited", "u-1.1.1", signal=15)
    on.settle()
    assert (status(on), runs(on), len(started(on))) == (("True", "Dormant"), [(3, "stopped")], 1)


def test_a_changed_command_waits_for_the_next_run() -> None:
    on = begun(at(stage(), 3)).spec(command=["other"])
    on.settle()
    assert [effect.kind for effect in on.effects.values()] == ["StartJob"]
    on.ended(code=0)
    on.settle()
    at(on, 3, day=1)
    starts = [effect.request["spec"]["command"] for effect in on.effects.values() if effect.kind == "StartJob"]
    assert starts == [["run"], ["other"]]


def test_a_failed_run_is_retried_with_the_changed_command() -> None:
    on = begun(at(stage(), 3))
    on.ended()
    on.spec(command=["mended"]).run()
    last = list(on.effects.values())[-1].request
    assert (last["spec"]["command"], last["runTime"]) == (["mended"], "2026-12-24T03:00:00Z")


def test_a_schedule_change_is_not_retroactive() -> None:
    on = stage()
    on.now = MIDNIGHT + 2 * HOUR
    on.spec(schedule={"cron": "0 1 * * *"}).run()
    assert on.said() == ("True", "Scheduled", "next run at 2026-12-25T01:00:00Z")


def test_adding_a_schedule_to_a_service_lets_its_instance_finish() -> None:
    on = Stage(a_job(), now=MIDNIGHT).node("node-a").up().spec(schedule=NIGHTLY)
    on.settle()
    assert (status(on), len(on.effects)) == (("True", "Running"), 1)
    on.ended(code=0)
    on.settle()
    assert on.said() == ("True", "Scheduled", "next run at 2026-12-24T03:00:00Z; last run took 2.5s")


def test_removing_the_schedule_turns_the_job_into_a_service() -> None:
    on = begun(at(stage(), 3))
    on.ended(code=0)
    on.settle()
    on.spec(schedule=None).up()
    assert (on.said(), on.job.status.schedule) == (("True", "Running", "runs on node-a"), None)


def test_an_invalid_spec_fails_the_job_permanently() -> None:
    on = at(stage(), 3)
    on.answer("start/1/1", "rejected", code="JOB_REJECTED_INVALID_SPEC", error="command: too long").run()
    assert (status(on), on.job.status.terminal) == (("False", "Dropped"), "InvalidSpec: command: too long")
    at(on, 3, day=1)
    assert len(started(on)) == 1


def test_a_run_on_a_lost_node_is_retried_elsewhere_with_the_same_run_time() -> None:
    on = begun(at(stage(), 3)).state("node-a", silent=True, lost=True, connected=False)
    on.run()
    begun(on)
    assert (on.job.status.node, started(on)) == ("node-b", ["2026-12-24T03:00:00Z"] * 2)


def test_instance_names_are_not_reused_after_a_database_restore() -> None:
    """Nodes remember attempts made after the backup was taken, so the restored job has a higher generation."""
    on = begun(at(stage(), 3))
    on.ended(code=0)
    on.settle()
    on.job = replace(on.job, generation=1001)
    at(on, 3, day=1)
    assert list(on.effects) == ["start/1/1", "start/1001/1"]
    begun(on).ended(code=0)
    on.settle()
    at(on, 3, day=2)
    assert list(on.effects)[-1] == "start/1001/2"


def test_a_run_is_placed_ahead_of_time_by_the_tiers_lead_time() -> None:
    on = stage()
    on.pool = a_pool_resource(
        tiers=[{"name": "local", "kind": "local-servers", "scaleOut": "fixed", "placementLeadMs": 300_000}]
    )
    assert on.run().requeue_after == pytest.approx(3 * HOUR - 300, abs=0.01)
    on.now = MIDNIGHT + 3 * HOUR - 300
    on.run()
    assert on.said() == ("True", "Scheduled", "is placed on node-a and starts at 2026-12-24T03:00:00Z")
    assert (on.effects, len(on.allocations)) == ({}, 1)
    at(on, 3)
    assert started(on) == ["2026-12-24T03:00:00Z"]
