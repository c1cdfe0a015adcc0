"""The facts, sections and next steps for a job's time limit, dependencies and gang."""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.api.http.presenters import remedies
from rmctl.api.http.presenters.report import Fact, Link, Section
from rmctl.controllers.kinds.job.start.after import is_bound
from rmctl.controllers.runtime.reader import Reader
from rmctl.controllers.workloads.dependencies import Dependency, awaits_dependencies, find_blocking, read_dependencies
from rmctl.resources.commands import Name, command
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_fields.dependencies import START_GOALS
from rmctl.resources.names import bundle_of
from rmctl.resources.status.endings import ending_of
from rmctl.store.db.transaction import Tx


def facts(job: Job) -> Iterator[Fact]:
    limit, pending = job.spec.time_limit_seconds, job.status.time_limit_pending
    if pending:
        in_force, wanted = (
            format_duration(each) if each else "none" for each in (job.status.time_limit_seconds, limit)
        )
        yield Fact("Time limit", f"{in_force}; changing to {wanted}: {pending}", wide=True)
    elif limit is not None:
        yield Fact("Time limit", format_duration(limit))
    if (cut := job.cut_short_at) is not None:
        yield Fact(
            "Deadline", f"{rfc3339(int(cut))}, when its reservation ends, if other work needs the node", wide=True
        )
    if (end := job.spec.end_date_time) is not None:
        yield Fact("End", rfc3339(end))
    if (warning := job.spec.warning) is not None:
        yield Fact("Warning", f"SIG{warning.signal}, {format_duration(warning.seconds)} before it is stopped")
    if job.spec.gang_size is not None:
        yield Fact("Gang", f"rank {job.spec.rank} of {job.spec.gang_size}")


def sections(tx: Tx, job: Job) -> Iterator[Section]:
    if job.spec.after:
        rows = (_dependency_row(job, other) for other in read_dependencies(job, Reader(tx, 0.0)))
        yield Section("after", "Dependencies", (("JOB", "UNTIL", "STATE"), *rows), has_header=True)
    if members := _gang_members(tx, job):
        header = ("RANK", "JOB", "PHASE", "NODE", "ATTEMPT")
        yield Section("gang", "Gang", (header, *map(_member_row, members)), has_header=True)


def _gang_members(tx: Tx, job: Job) -> list[Job]:
    jobs = Reader(tx, 0.0).owned(Job, job.owner) if job.owner and job.spec.gang_size is not None else ()
    return sorted((other for other in jobs if other.spec.entry == job.spec.entry), key=lambda other: other.spec.rank)


def _member_row(job: Job) -> tuple[str, ...]:
    status = job.status
    return str(job.spec.rank), Link(job.ref, job.spec.job_name), status.phase, status.node or "-", str(status.attempt)


def _dependency_row(job: Job, dependency: Dependency) -> tuple[str, ...]:
    is_awaited_again = dependency.goal in START_GOALS and _awaits_replica(job)
    if job.status.dependencies_met and not awaits_dependencies(job) and not is_awaited_again:
        return dependency.name, dependency.goal, "met"
    name = dependency.name if dependency.state == "missing" else Link(dependency.subject, dependency.name)
    state = "not met" if dependency.state == "waiting" else dependency.state
    return name, dependency.goal, dependency.obstacle or state


def _awaits_replica(job: Job) -> bool:
    """Return True if the job is held back while the replica that it shares a node with is starting."""
    return job.spec.shares_replica and job.is_held_back


def next_steps(tx: Tx, job: Job) -> tuple[str, ...]:
    """Suggest commands for a job that another resource is holding up. If there are none, the defaults apply."""
    verdict = job.status.verdict
    reason = None if verdict is None else verdict.reason
    if job.status.ended and ending_of(job) is not None:
        edit = remedies.postpone_end(job)
        return (*([command("logs", Name(job.ref))] if job.status.ever_ran and job.spec.tasks is None else []), edit)
    if reason == "Cancelled":
        has_output = job.status.last_exit is not None and job.spec.tasks is None
        restart = command("restart", Name(job.ref), "--all" if job.spec.tasks else "")
        return (*([command("logs", Name(job.ref))] if has_output else []), f"{restart}   # to run it again")
    if reason == "TimeLimit":
        edit = f"{command('edit', job.belongs_to)}   # to raise timeLimitSeconds"
        return (command("logs", Name(job.ref), "--previous"), edit)
    if reservation := job.blocker_for("WaitingForReservation"):
        return (command("why", reservation, project=job.project),)
    if step := job.blocker_for("WaitingForVolume"):
        return (step,)
    if reason == "GangFailed" or (job.is_held_back and job.status.gang is not None and not awaits_dependencies(job)):
        others = [other for other in _gang_members(tx, job) if other.uid != job.uid]
        culprit = min(others, key=_is_follower, default=None)
        return () if culprit is None else (command("why", culprit.ref),)
    if reason != "DependencyFailed" and not (job.spec.active and (awaits_dependencies(job) or _awaits_replica(job))):
        return ()
    blocking = find_blocking(read_dependencies(job, Reader(tx, 0.0)))
    if blocking is None:
        return ()
    if blocking.state == "missing":
        remedy = f"to remove {blocking.name} from `after`" if is_bound(job, blocking) else f"or create {blocking.name}"
        return (f"{command('edit', bundle_of(job.ref))}   # {remedy}",)
    return (command("why", blocking.subject),)


def _is_follower(job: Job) -> bool:
    """Return True if the member is only waiting for, or has only failed because of, another member."""
    verdict = job.status.verdict
    return job.is_held_back if verdict is None else verdict.reason == "GangFailed"
