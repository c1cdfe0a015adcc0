"""Cron jobs: which run is due, what follows its end, and the status during and between runs.

While a run is open, a cron job is placed, started and restarted like any other. `follow` opens runs, `after_end` closes
them when an instance has ended, and `report` completes the status.
"""

from __future__ import annotations

from typing import Any, Literal

from rmctl.controllers.expansion import run_fingerprint
from rmctl.controllers.kinds.job import messages, permits
from rmctl.controllers.kinds.job.decision import DecisionBuilder
from rmctl.controllers.kinds.job.instances import may_have_started
from rmctl.controllers.kinds.job.recovery import NO_EXCLUSION, restart_limit
from rmctl.controllers.messages import counted
from rmctl.resources import conditions
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.cron import latest_time, next_time
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job import Clock, Job, JobSpec, JobStatus, Run, Verdict
from rmctl.resources.kinds.job_entry import Schedule
from rmctl.resources.records.event import Event
from rmctl.resources.records.exits import exit_status
from rmctl.resources.values import changed

KEPT_RUNS = 10
WRONG_CLOCK_SECONDS = 86_400.0
"""If the last time that ran is further ahead than this, the clock was wrong then, and the schedule begins anew."""
STILL_GOING = "the previous run is still going"
NO_SERVER = "the server was down or paused"
BY_PERSON = "by a person"
BY_NEXT_RUN = "by the next run"
HEALTHY_REASONS = ("Scheduled", "Starting", "Running")
"""Reasons of the Ready condition while a run waits for its time, starts or is going."""
Ended = Literal["succeeded", "failed", "missed", "stopped"]
EVENTS = {"succeeded": "RunSucceeded", "failed": "RunFailed", "missed": "RunSkipped"}


def due(schedule: Schedule, since: float, now: float, lead: float = 0.0) -> float | None:
    """The time whose run is due: the latest after `since` that is not in the future.

    If there is none, the next one counts from `lead` seconds before, so that a machine can be ready in time.
    """
    latest = latest_time(schedule.cron, schedule.time_zone, since, now)
    if latest is not None or not lead:
        return latest
    coming = next_time(schedule.cron, schedule.time_zone, max(since, now))
    return coming if coming - lead <= now else None


def follow(builder: DecisionBuilder) -> DecisionBuilder:
    """Open the run that is due, and close one that has to make way."""
    spec, schedule = builder.job.spec, builder.job.spec.schedule
    goes = may_have_started(builder.wanted_state)
    if schedule is None or not spec.by_clock:
        return _without_clock(builder, goes=goes)
    if builder.status.schedule is None:
        builder = _first_seen(builder, goes=goes)
    builder = _adjusted(builder, schedule)
    if spec.restarted_at not in (None, _clock(builder).restarted_at) and not builder.outdated:
        return _requested(builder)
    if builder.status.verdict is not None:
        return builder
    if not spec.active:
        return builder if goes else _closed(builder, "stopped", BY_PERSON)
    return _at_due_time(_without_late_run(builder, schedule, goes=goes), schedule, goes=goes)


def close_failed_run(builder: DecisionBuilder) -> DecisionBuilder:
    """Close the run if an earlier step has ended its instance for good."""
    return after_end(builder) if builder.status.verdict else builder


def after_end(builder: DecisionBuilder) -> DecisionBuilder:
    """Close the run if its last instance has ended for good; `builder` has the status that follows the end.

    Only an invalid spec ends a job by the clock: after any other failure the next run starts at its time.
    """
    run = open_run(builder.status)
    if run is None:
        return builder
    run = _with_exit(run, builder)
    builder, status = _changed(builder, run=run), builder.status
    if status.phase == "completed":
        return _fresh(_closed(builder, "succeeded", run.detail))
    if (invalid := _invalid_spec(status)) is not None:
        return _closed(builder, "failed", invalid.message)
    limit = restart_limit(builder.job.spec, builder.view.pool) or 0
    if status.verdict is None and run.failures <= limit and builder.job.spec.active:
        return builder
    events = tuple(event for event in builder.events if event.type != "JobDropped")
    return _closed(changed(builder, events=events), "failed", run.detail)


def _without_clock(builder: DecisionBuilder, *, goes: bool) -> DecisionBuilder:
    """A job that has lost its schedule runs from now on. A backup that got one is stopped."""
    had_clock = builder.status.schedule is not None
    if had_clock:
        builder = builder.with_status(schedule=None)
    if builder.job.spec.schedule is not None:
        return _fresh(permits.override(builder, "schedule")) if goes else builder
    return builder.with_status(phase="pending") if had_clock and not goes else builder


def _first_seen(builder: DecisionBuilder, *, goes: bool) -> DecisionBuilder:
    """The schedule is new. An instance that goes on counts as a run that a person has started."""
    began = builder.status.started_at
    run = Run(time=builder.now if began is None else began, requested=True) if goes else None
    builder = builder.with_status(
        schedule=Clock(since=builder.now, run=run, restarted_at=builder.job.spec.restarted_at)
    )
    is_new_run = builder.status.run_generation != builder.job.status.run_generation
    return builder if goes or is_new_run else _fresh(builder)


def _adjusted(builder: DecisionBuilder, schedule: Schedule) -> DecisionBuilder:
    """Times from before a change of the schedule, or from while the job was stopped, are not made up."""
    clock, active, now = _clock(builder), builder.job.spec.active, builder.now
    begin = builder.job.spec.start_date_time
    timetable = f"{schedule.cron} {schedule.time_zone}" + ("" if begin is None else f" from {rfc3339(begin)}")
    resumed = clock.suspended and active
    if clock.timetable != timetable or resumed or clock.since > now + WRONG_CLOCK_SECONDS:
        builder = _changed(builder, timetable=timetable, since=now, next_run_time=None)
    return _changed(builder, suspended=not active)


def _requested(builder: DecisionBuilder) -> DecisionBuilder:
    """`rmctl restart` starts a run now, and `rmctl stop --now` ends one. The schedule goes on unchanged."""
    spec = builder.job.spec
    builder = _changed(_closed(builder, "stopped", BY_PERSON), restarted_at=spec.restarted_at)
    if not spec.active or spec.restarted_at is None:
        return builder
    builder = builder.with_status(refusals=(), launches=(), machines_at=())
    return _opened(builder, Run(time=int(spec.restarted_at), requested=True))


def _without_late_run(builder: DecisionBuilder, schedule: Schedule, *, goes: bool) -> DecisionBuilder:
    """Leave a run out that has not started in time."""
    run = open_run(builder.status)
    if run is None or goes or run.started_at is not None or builder.now < run.time + schedule.start_within_seconds:
        return builder
    return _fresh(_closed(builder, "missed", _obstacle(builder.job)))


def _at_due_time(builder: DecisionBuilder, schedule: Schedule, *, goes: bool) -> DecisionBuilder:
    run, pool = open_run(builder.status), builder.view.pool
    lead = 0.0 if run is not None or pool is None else pool.spec.lead_seconds
    time = due(schedule, last_handled(builder.job.spec, _clock(builder)), builder.now, lead)
    if time is None:
        return builder
    builder = _changed(builder, since=time)
    if run is not None and goes and schedule.overlap == "skip":
        skipped = run.model_copy(update={"skipped": run.skipped + 1})
        return _changed(builder, run=skipped).adding(events=(Event("RunSkipped", STILL_GOING, "Warning"),))
    if builder.now - time >= schedule.start_within_seconds:
        return builder if run is not None else _closed(_changed(builder, run=Run(time=time)), "missed", NO_SERVER)
    if run is not None and goes:
        builder = _changed(permits.override(builder, "schedule"), run=run.model_copy(update={"replaced": True}))
        builder = _fresh(_closed(builder, "stopped", BY_NEXT_RUN))
    elif run is not None:
        failed = run.started_at is not None
        builder = _fresh(_closed(builder, "failed" if failed else "missed", run.detail or _obstacle(builder.job)))
    return _opened(builder, Run(time=time))


def _opened(builder: DecisionBuilder, run: Run) -> DecisionBuilder:
    """Nothing of the previous run counts for this one: neither its failures nor the node that it failed on.

    Its instances are named by the present generation: after a restored backup, nodes remember later attempts of the
    earlier one.
    """
    job = builder.job
    if job.generation != builder.status.run_generation:
        builder = builder.with_status(run_generation=job.generation, attempt=1, issued=0)
    restarts = builder.status.restarts.model_copy(update={"at": (), "last_hour": 0})
    return _changed(builder, run=run).with_status(
        phase="pending",
        run_fingerprint=run_fingerprint(job.spec),
        restarts=restarts,
        consecutive_failures=0,
        owes_restart=False,
        next_start_at=None,
        image_digest=None,
        deferred=None,
        **NO_EXCLUSION,
    )


def _closed(builder: DecisionBuilder, outcome: Ended, detail: str) -> DecisionBuilder:
    """End the open run, if there is one. Runs that were missed one after the other share an entry."""
    clock, now = _clock(builder), builder.now
    if clock.run is None:
        return builder
    ended_at = now if clock.run.ended_at is None else clock.run.ended_at
    run = clock.run.model_copy(update={"outcome": outcome, "detail": detail, "ended_at": ended_at})
    runs = clock.runs
    if outcome == "missed" and runs and runs[0].outcome == "missed":
        run, runs = run.model_copy(update={"skipped": run.skipped + runs[0].skipped + 1}), runs[1:]
    if outcome == "succeeded":
        builder = _changed(builder, last_success_time=run.time)
    if run.started_at is not None:
        builder = _changed(builder, last_run_time=run.time)
    if outcome in EVENTS:
        severity: Literal["Normal", "Warning"] = "Normal" if outcome == "succeeded" else "Warning"
        builder = builder.adding(events=(Event(EVENTS[outcome], _cause(builder.status, run), severity),))
    builder = _changed(builder, run=None, runs=(run, *runs)[:KEPT_RUNS])
    if _invalid_spec(builder.status) is None:
        builder = builder.with_status(verdict=None, terminal=None)
    return builder.with_status(phase="pending", next_start_at=None, owes_restart=False)


def _invalid_spec(status: JobStatus) -> Verdict | None:
    verdict = status.verdict
    return verdict if verdict is not None and verdict.reason == "InvalidSpec" else None


def _cause(status: JobStatus, run: Run) -> str:
    """The detail of a run for its event, without durations, so that equal events are counted."""
    last = status.last_exit
    if run.outcome == "missed" or last is None or run.ended_at != last.at:
        return run.detail
    return last.reason if last.code is None and last.signal is None else exit_status(last.code, last.signal)


def _with_exit(run: Run, builder: DecisionBuilder) -> Run:
    """The run after the end of an instance."""
    last, failed = builder.status.last_exit, builder.status.phase == "backoff" and builder.status.owes_restart
    run = run.model_copy(update={"failures": run.failures + failed})
    if last is None or last == builder.job.status.last_exit:
        return run
    began = last.at - last.ran_seconds if run.started_at is None else run.started_at
    seen = {"started_at": began, "ended_at": last.at, "ran_seconds": last.ran_seconds, "node": last.node}
    return run.model_copy(update={**seen, "detail": messages.last_exit(last)})


def _obstacle(job: Job) -> str:
    """Why the job has not started, by the conditions of its last pass."""
    unfit = conditions.find(job.status.conditions, "Unschedulable")
    ready = conditions.find(job.status.conditions, "Ready")
    if unfit is not None and unfit.status == "True":
        return unfit.message
    return ready.message if ready is not None and ready.status != "True" else "it did not start in time"


def _fresh(builder: DecisionBuilder) -> DecisionBuilder:
    """Want an instance that was never started, so that a present one is stopped."""
    return builder.with_status(attempt=builder.status.next_attempt)


def _clock(builder: DecisionBuilder) -> Clock:
    assert builder.status.schedule is not None
    return builder.status.schedule


def _changed(builder: DecisionBuilder, **fields: Any) -> DecisionBuilder:
    return builder.with_status(schedule=_clock(builder).model_copy(update=fields))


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
    if run is None or not (waits or ready.reason in HEALTHY_REASONS):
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
