"""Reconciling cron jobs: when each run starts, and how its outcome is recorded."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

import pytest

from rmctl.controllers.runtime.decision import Decision
from rmctl.resources.kinds.job import Run
from tests.support.job_stage import JobStage, a_job, a_pool_resource, complete_start

MINUTE, HOUR, DAY = 60, 3600, 86_400
MIDNIGHT = datetime.fromisoformat("2026-12-24T00:00:00+00:00").timestamp()
NIGHTLY = {"cron": "0 3 * * *"}


def stage(now: float = MIDNIGHT, schedule: dict[str, object] | None = None, **spec: object) -> JobStage:
    """Return a harness with a newly applied cron job."""
    harness = JobStage(a_job(schedule=schedule or NIGHTLY, **spec), now=now).node("node-a").node("node-b")
    harness.settle()
    return harness


def at(harness: JobStage, hour: float, day: int = 0) -> JobStage:
    """Reconcile at the given hour and day, counted from MIDNIGHT."""
    harness.now = MIDNIGHT + day * DAY + hour * HOUR
    harness.run()
    return harness


def status(harness: JobStage) -> tuple[str, str] | None:
    ready = harness.condition_tuple()
    return None if ready is None else ready[:2]


def runs(harness: JobStage) -> list[tuple[float, str]]:
    """Return the hour and outcome of each finished run, oldest first."""
    clock = harness.job.status.schedule
    assert clock is not None
    return [((run.time - MIDNIGHT) / HOUR, run.outcome) for run in reversed(clock.runs)]


def open_run(harness: JobStage) -> Run | None:
    clock = harness.job.status.schedule
    assert clock is not None
    return clock.run


def started(harness: JobStage) -> list[str]:
    return [effect.request["runTime"] for effect in harness.effects.values() if effect.kind == "StartJob"]


def run_events(decision: Decision) -> list[tuple[str, str]]:
    return [(event.type, event.message) for event in decision.events if event.type.startswith("Run")]


def test_apply_starts_no_run_and_reports_the_next_run_time() -> None:
    harness = stage()
    assert harness.condition_tuple() == ("True", "Scheduled", "next run at 2026-12-24T03:00:00Z")
    assert (harness.job.status.phase, harness.allocations, harness.effects) == ("scheduled", {}, {})
    assert harness.run().requeue_after == pytest.approx(3 * HOUR, abs=0.01)


def test_a_run_starts_on_schedule_and_releases_its_capacity_on_success() -> None:
    harness = at(stage(command=["report", "${run.time}", "$${run.time}"], env={"AT": "${run.time}"}), 3)
    (start,) = harness.effects.values()
    assert start.request["runTime"] == "2026-12-24T03:00:00Z"
    assert start.request["spec"]["command"] == ["report", "2026-12-24T03:00:00Z", "$${run.time}"]
    assert start.request["spec"]["env"] == {"AT": "2026-12-24T03:00:00Z"}
    assert "schedule" not in start.request["spec"]
    assert status(harness) == ("True", "Running")
    complete_start(harness)
    assert harness.condition_tuple() == ("True", "Running", "is running on node-a")
    harness.after(41).ended(code=0, ran=41)
    harness.settle()
    assert harness.condition_tuple() == ("True", "Scheduled", "next run at 2026-12-25T03:00:00Z; last run took 41s")
    assert (runs(harness), harness.allocations) == ([(3, "succeeded")], {})
    at(harness, 3, day=1)
    assert started(harness) == ["2026-12-24T03:00:00Z", "2026-12-25T03:00:00Z"]


def test_the_backup_never_runs() -> None:
    harness = at(stage(role="backup", index=1), 3)
    assert harness.effects == {}
    assert harness.condition_tuple() == (
        "True",
        "Dormant",
        "is stopped: only the primary replica runs on the schedule",
    )


def test_a_failed_run_is_retried_and_the_next_run_starts_on_time() -> None:
    harness = at(stage(requirements={"maxRestartsPerHour": 2}), 3)
    for tries in range(2):
        complete_start(harness)
        assert status(harness) == (("False", "Recovering") if tries else ("True", "Running"))
        harness.ended(code=1)
        assert status(harness) in (("False", "Recovering"), ("False", "CrashLooping"))
        harness.now = harness.job.status.next_start_at or 0
        harness.run()
    complete_start(harness)
    assert run_events(reconcile_exit(harness)) == [("RunFailed", "exit 1")]
    assert harness.settle().events == ()
    assert harness.condition_tuple() == (
        "False",
        "RunFailed",
        "run scheduled for 2026-12-24T03:00:00Z failed: exit 1 after 2.5s; next run at 2026-12-25T03:00:00Z",
    )
    assert (harness.job.status.terminal, harness.job.status.phase, len(started(harness))) == (None, "scheduled", 3)
    assert set(started(harness)) == {"2026-12-24T03:00:00Z"}
    complete_start(at(harness, 3, day=1))
    assert status(harness) == ("False", "RunFailed")
    harness.ended(code=1)
    assert status(harness) == ("False", "RunFailed"), (
        "the reason must stay stable across retries so that only one alert is sent"
    )
    harness.now = harness.job.status.next_start_at or 0
    harness.run()
    complete_start(harness).ended(code=0)
    harness.settle()
    assert status(harness) == ("True", "Scheduled")
    assert runs(harness) == [(3, "failed"), (27, "succeeded")]


def reconcile_exit(harness: JobStage, code: int = 1) -> Decision:
    """Report that the instance exited, and return the next reconcile's decision."""
    harness.report("exited", code=code, ran_seconds=2.5)
    return harness.run()


def test_drop_allows_one_attempt_per_run() -> None:
    harness = complete_start(at(stage(requirements={"onRuntimeFailure": "drop"}), 3))
    assert run_events(reconcile_exit(harness)) == [("RunFailed", "exit 1")]
    harness.settle()
    assert (status(harness), harness.job.status.terminal) == (("False", "RunFailed"), None)
    assert harness.condition("Stalled") is None
    assert len(started(at(harness, 3, day=1))) == 2


def test_a_run_longer_than_an_hour_gets_no_extra_retries() -> None:
    harness = at(stage(requirements={"maxRestartsPerHour": 1}), 3)
    complete_start(harness).after(2 * HOUR).ended(ran=2 * HOUR)
    harness.now = harness.job.status.next_start_at or 0
    harness.run()
    complete_start(harness).after(2 * HOUR).ended(ran=2 * HOUR)
    harness.settle()
    assert runs(harness) == [(3, "failed")]


@pytest.mark.parametrize(("hour", "expected"), [(3.9, [27.0]), (4.1, [])])
def test_only_the_latest_missed_run_is_started_and_only_within_its_deadline(hour: float, expected: list[float]) -> None:
    harness = at(stage(), hour, day=1)
    run = open_run(harness)
    assert ([] if run is None else [(run.time - MIDNIGHT) / HOUR]) == expected
    assert runs(harness) == ([] if expected else [(27, "missed")])
    if not expected:
        problem = "run scheduled for 2026-12-25T03:00:00Z did not start: the server was down or paused"
        assert harness.condition_tuple() == ("False", "RunMissed", f"{problem}; next run at 2026-12-26T03:00:00Z")


def test_an_unschedulable_run_is_skipped_at_its_start_deadline() -> None:
    harness = at(stage(requirements={"requiredCapacity": 40}), 3)
    assert status(harness) == ("False", "NoFit")
    at(harness, 3.99)
    assert open_run(harness) is not None
    harness.now = MIDNIGHT + 4 * HOUR
    ((type_, why),) = run_events(harness.run())
    assert (type_, runs(harness)) == ("RunSkipped", [(3, "missed")])
    assert "vCPU" in why
    assert status(harness) == ("False", "RunMissed")


def test_a_pending_run_is_superseded_by_the_next_one() -> None:
    harness = at(stage(schedule={"cron": "*/15 * * * *"}, requirements={"requiredCapacity": 40}), 0.25)
    at(harness, 0.5)
    at(harness, 0.75)
    run, clock = open_run(harness), harness.job.status.schedule
    assert run is not None
    assert clock is not None
    assert (run.time, runs(harness), clock.runs[0].skipped) == (MIDNIGHT + 0.75 * HOUR, [(0.5, "missed")], 1)


def test_later_runs_are_skipped_while_a_run_is_in_progress() -> None:
    harness = complete_start(at(stage(schedule={"cron": "0 * * * *"}), 1))
    harness.now = MIDNIGHT + 2 * HOUR
    assert run_events(harness.run()) == [("RunSkipped", "the previous run is still in progress")]
    assert harness.run().events == ()
    at(harness, 3)
    assert status(harness) == ("True", "Running")
    harness.after(60).ended(code=0)
    harness.settle()
    clock = harness.job.status.schedule
    assert clock is not None
    assert (len(started(harness)), runs(harness), clock.runs[0].skipped) == (1, [(1, "succeeded")], 2)
    assert len(started(at(harness, 4))) == 2


def test_overlap_replace_stops_the_old_run_first() -> None:
    harness = complete_start(at(stage(schedule={"cron": "0 * * * *", "overlap": "replace"}), 1))
    old = harness.instance_id
    at(harness, 2)
    assert [effect.kind for effect in harness.effects.values()] == ["StartJob", "StopJob"]
    assert (status(harness), runs(harness)) == (("False", "Stopping"), [(1, "stopped")])
    harness.report("exited", old, signal=15).run()
    assert started(harness) == ["2026-12-24T01:00:00Z", "2026-12-24T02:00:00Z"]
    complete_start(harness).ended(code=0)
    harness.settle()
    assert status(harness) == ("True", "Scheduled")


def test_no_run_is_repeated_when_the_clock_is_set_back() -> None:
    harness = complete_start(at(stage(), 3))
    harness.ended(code=0)
    at(harness, 2.5)
    at(harness, 3)
    at(harness, 3.5)
    assert len(started(harness)) == 1
    assert harness.condition_tuple() == ("True", "Scheduled", "next run at 2026-12-25T03:00:00Z; last run took 2.5s")


def test_a_clock_that_was_years_ahead_does_not_stop_the_schedule() -> None:
    harness = complete_start(at(stage(), 3, day=4000))
    harness.ended(code=0)
    at(harness, 2)
    at(harness, 3)
    assert started(harness)[-1] == "2026-12-24T03:00:00Z"


def test_restart_triggers_a_run_without_affecting_the_schedule() -> None:
    harness = stage()
    harness.now = MIDNIGHT + HOUR
    harness.spec(restartedAt="2026-12-24T01:00:00Z").run()
    assert started(harness) == ["2026-12-24T01:00:00Z"]
    complete_start(harness).ended(code=0)
    harness.settle()
    assert harness.condition_tuple() == ("True", "Scheduled", "next run at 2026-12-24T03:00:00Z; last run took 2.5s")
    assert len(started(at(harness, 3))) == 2


def test_stop_suspends_the_schedule_and_start_does_not_backfill() -> None:
    harness = stage().spec(active=False)
    harness.settle()
    assert status(harness) == ("True", "Dormant")
    at(harness, 3)
    harness.spec(active=True)
    at(harness, 3.5)
    assert (harness.effects, harness.condition_tuple()) == (
        {},
        ("True", "Scheduled", "next run at 2026-12-25T03:00:00Z"),
    )


def test_stop_lets_a_run_finish_and_stop_now_ends_it() -> None:
    harness = complete_start(at(stage(), 3)).spec(active=False)
    harness.settle()
    assert status(harness) == ("True", "Running")
    harness.spec(restartedAt="2026-12-24T03:00:05Z").run()
    assert [effect.kind for effect in harness.effects.values()] == ["StartJob", "StopJob"]
    harness.report("exited", "u-1.1.1", signal=15)
    harness.settle()
    assert (status(harness), runs(harness), len(started(harness))) == (("True", "Dormant"), [(3, "stopped")], 1)


def test_a_run_that_is_cut_short_records_how_long_it_ran() -> None:
    harness = complete_start(at(stage(), 3)).after(90)
    harness.spec(active=False, restartedAt="2026-12-24T03:01:30Z").run()
    assert harness.job.status.schedule is not None
    assert [(run.outcome, run.ran_seconds) for run in harness.job.status.schedule.runs] == [("stopped", 90)]


def test_a_changed_command_waits_for_the_next_run() -> None:
    harness = complete_start(at(stage(), 3)).spec(command=["other"])
    harness.settle()
    assert [effect.kind for effect in harness.effects.values()] == ["StartJob"]
    harness.ended(code=0)
    harness.settle()
    at(harness, 3, day=1)
    starts = [effect.request["spec"]["command"] for effect in harness.effects.values() if effect.kind == "StartJob"]
    assert starts == [["run"], ["other"]]


def test_a_failed_run_is_retried_with_the_changed_command() -> None:
    harness = complete_start(at(stage(), 3))
    harness.ended()
    harness.spec(command=["mended"]).run()
    last = list(harness.effects.values())[-1].request
    assert (last["spec"]["command"], last["runTime"]) == (["mended"], "2026-12-24T03:00:00Z")


def test_a_schedule_change_is_not_retroactive() -> None:
    harness = stage()
    harness.now = MIDNIGHT + 2 * HOUR
    harness.spec(schedule={"cron": "0 1 * * *"}).run()
    assert harness.condition_tuple() == ("True", "Scheduled", "next run at 2026-12-25T01:00:00Z")


def test_adding_a_schedule_to_a_service_lets_its_instance_finish() -> None:
    harness = JobStage(a_job(), now=MIDNIGHT).node("node-a").up().spec(schedule=NIGHTLY)
    harness.settle()
    assert (status(harness), len(harness.effects)) == (("True", "Running"), 1)
    harness.ended(code=0)
    harness.settle()
    assert harness.condition_tuple() == ("True", "Scheduled", "next run at 2026-12-24T03:00:00Z; last run took 2.5s")


def test_removing_the_schedule_turns_the_job_into_a_service() -> None:
    harness = complete_start(at(stage(), 3))
    harness.ended(code=0)
    harness.settle()
    harness.spec(schedule=None).up()
    assert (harness.condition_tuple(), harness.job.status.schedule) == (
        ("True", "Running", "is running on node-a"),
        None,
    )


def test_an_invalid_spec_fails_the_job_permanently() -> None:
    harness = at(stage(), 3)
    harness.respond("start/1/1", "rejected", code="JOB_REJECTED_INVALID_SPEC", error="command: too long").run()
    assert (status(harness), harness.job.status.terminal) == (("False", "Dropped"), "InvalidSpec: command: too long")
    at(harness, 3, day=1)
    assert len(started(harness)) == 1


def test_a_run_on_a_lost_node_is_retried_elsewhere_with_the_same_run_time() -> None:
    harness = complete_start(at(stage(), 3)).state("node-a", silent=True, lost=True, connected=False)
    harness.run()
    complete_start(harness)
    assert (harness.job.status.node, started(harness)) == ("node-b", ["2026-12-24T03:00:00Z"] * 2)


def test_instance_names_are_not_reused_after_a_database_restore() -> None:
    """Nodes remember attempts made after the backup was taken, so the restored job has a higher generation."""
    harness = complete_start(at(stage(), 3))
    harness.ended(code=0)
    harness.settle()
    harness.job = replace(harness.job, generation=1001)
    at(harness, 3, day=1)
    assert list(harness.effects) == ["start/1/1", "start/1001/1"]
    complete_start(harness).ended(code=0)
    harness.settle()
    at(harness, 3, day=2)
    assert list(harness.effects)[-1] == "start/1001/2"


def test_a_run_is_placed_ahead_of_time_by_the_tiers_lead_time() -> None:
    harness = stage()
    harness.pool = a_pool_resource(
        tiers=[{"name": "local", "kind": "local-servers", "scaleOut": "fixed", "placementLeadMs": 300_000}]
    )
    assert harness.run().requeue_after == pytest.approx(3 * HOUR - 300, abs=0.01)
    harness.now = MIDNIGHT + 3 * HOUR - 300
    harness.run()
    assert harness.condition_tuple() == (
        "True",
        "Scheduled",
        "is assigned to node-a and will start at 2026-12-24T03:00:00Z",
    )
    assert (harness.effects, len(harness.allocations)) == ({}, 1)
    at(harness, 3)
    assert started(harness) == ["2026-12-24T03:00:00Z"]
