"""How a job by the clock stands: its status and its Ready condition, during a run and between two of them."""

from __future__ import annotations

from rmctl.controllers.kinds.job.decision import DecisionBuilder
from rmctl.controllers.messages import counted
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.cron import next_time
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job import Clock, JobSpec, JobStatus, Run
from rmctl.resources.records.event import Event

AS_IT_SHOULD_BE = ("Scheduled", "Starting", "Running")
"""Reasons of the Ready condition while a run waits for its time, starts or is going."""


def open_run(status: JobStatus) -> Run | None:
    return None if status.schedule is None else status.schedule.run


def start_time(spec: JobSpec, status: JobStatus) -> float | None:
    """When the next instance may start, in unix seconds; None means at once."""
    run = open_run(status)
    return run.time if run is not None else spec.start_date_time if spec.schedule is None else None


def last_handled(spec: JobSpec, clock: Clock) -> float:
    """Only later times are due: not before `startDateTime`, and never one twice."""
    return clock.since if spec.start_date_time is None else max(clock.since, spec.start_date_time - 1)


def resting(builder: DecisionBuilder) -> DecisionBuilder | None:
    """The decision for a job with a schedule that has no open run; None if it has one."""
    if not builder.job.spec.by_clock:
        message = "is stopped: only the primary copy runs at the times of the schedule"
        return builder.with_status(phase="dormant").report(condition("Ready", True, "Dormant", message))
    clock = builder.status.schedule or Clock(since=builder.now)
    if clock.run is not None:
        return None
    coming = _next_time(builder.job.spec, clock, builder.now)
    return builder.with_status(phase="scheduled").report(_between_runs(clock, coming), next_pass=coming)


def report(builder: DecisionBuilder) -> DecisionBuilder:
    """Add the start of the run, the time of the next one, and the Ready condition of a run."""
    job, status, schedule, now = builder.job, builder.status, builder.job.spec.schedule, builder.now
    if status.schedule is None or schedule is None or job.deleting:
        return builder
    clock, events = _with_start(status.schedule, status)
    coming = None if status.verdict or not job.spec.active else _next_time(job.spec, clock, now)
    clock = clock.model_copy(update={"next_run_time": coming})
    shown = tuple(_of_run(one, status, clock) if one.type == "Ready" else one for one in status.conditions)
    if coming is not None and (overdue := _overdue(clock)) is not None:
        shown = (*(one for one in shown if one.type != overdue.type), overdue)
    lead = 0.0 if builder.view.pool is None or clock.run is not None else builder.view.pool.spec.lead_seconds
    due_at = [] if coming is None else [coming - lead]
    if clock.run is not None and clock.run.started_at is None:
        due_at.append(clock.run.time + schedule.start_within_seconds)
    reported = builder.with_status(schedule=clock, conditions=shown).adding(events=events)
    return reported.requeue_at(*(at for at in due_at if at > now))


def _next_time(spec: JobSpec, clock: Clock, now: float) -> float:
    """The next time of the schedule, from the status if that is still ahead."""
    after, known = max(now, last_handled(spec, clock)), clock.next_run_time
    assert spec.schedule is not None
    return (
        known if known is not None and known > after else next_time(spec.schedule.cron, spec.schedule.time_zone, after)
    )


def _with_start(clock: Clock, status: JobStatus) -> tuple[Clock, tuple[Event, ...]]:
    """The clock once the instance of its run is reported as running, and the event if that is new."""
    run = clock.run
    if run is None or status.phase != "running" or status.started_at is None:
        return clock, ()
    began = status.started_at if run.started_at is None else run.started_at
    events = () if run.started_at is not None else (Event("RunStarted", f"on {status.node}"),)
    going = run.model_copy(update={"started_at": began, "ended_at": None, "node": status.node or run.node})
    return clock.model_copy(update={"run": going, "last_run_time": run.time}), events


def _of_run(ready: Condition, status: JobStatus, clock: Clock) -> Condition:
    """A run that starts or is going is as it should be. After a failure the job is not ready until a run succeeds."""
    run, problem, waits = clock.run, clock.problem, status.phase == "backoff"
    if run is None or not (waits or ready.reason in AS_IT_SHOULD_BE):
        return ready
    if problem is not None:
        return condition("Ready", False, _reason(problem), f"{ready.message.rstrip('.')}; {_problem(problem)}")
    if waits:
        return ready
    if run.failures:
        again = f"{ready.message}; earlier tries of this run failed, the last: {run.detail}"
        return condition("Ready", False, "Recovering", again)
    return condition("Ready", True, "Scheduled" if ready.reason == "Scheduled" else "Running", ready.message)


def _overdue(clock: Clock) -> Condition | None:
    """True while runs are not starting or not finishing. Unlike Ready, it does not change as each new run begins."""
    run = clock.run
    if run is not None and run.skipped:
        message = f"run of {rfc3339(run.time)} has not finished; {counted(run.skipped, 'later run')} skipped"
        return condition("RunOverdue", True, "NotFinished", message)
    last = next((run for run in clock.runs if run.outcome != "stopped" or run.replaced), None)
    if last is not None and last.outcome == "stopped":
        message = f"run of {rfc3339(last.time)} had not finished when the next run replaced it"
        return condition("RunOverdue", True, "NotFinished", message)
    if last is not None and last.outcome == "missed":
        return condition("RunOverdue", True, "NotStarted", _problem(last))
    return None


def _between_runs(clock: Clock, coming: float) -> Condition:
    following = f"next run at {rfc3339(coming)}"
    if clock.problem is not None:
        return condition("Ready", False, _reason(clock.problem), f"{_problem(clock.problem)}; {following}")
    last = next((run for run in clock.runs if run.outcome == "succeeded"), None)
    took = "" if last is None else f"; last run took {format_duration(last.ran_seconds)}"
    return condition("Ready", True, "Scheduled", f"{following}{took}")


def _reason(run: Run) -> str:
    return "RunMissed" if run.outcome == "missed" else "RunFailed"


def _problem(run: Run) -> str:
    how = "did not start" if run.outcome == "missed" else "failed"
    return f"run of {rfc3339(run.time)} {how}: {run.detail}"
