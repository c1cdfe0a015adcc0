"""Report sections about migrations, shared by the job, node and migration presenters."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from rmctl.api.http.presenters import remedies
from rmctl.api.http.presenters.base import joined
from rmctl.api.http.presenters.drain import DrainPresenter
from rmctl.api.http.presenters.interruption import InterruptionPresenter, cause_row
from rmctl.api.http.presenters.report import Link, Row, Section
from rmctl.controllers.workloads.move_phases import is_committed, is_irreversible
from rmctl.resources.commands import Name, command
from rmctl.resources.durations import format_duration
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.interruption import Interruption
from rmctl.resources.kinds.job import MOVE_ENDS, Job, MovePhase
from rmctl.resources.kinds.migration import Migration, MigrationStatus, PhaseTimes, Strategy
from rmctl.resources.names import job_ref
from rmctl.resources.records.event import AUDIT, LIFECYCLE_EVENTS
from rmctl.store import events, resources
from rmctl.store.db.transaction import Tx

PHASES: Mapping[Strategy, tuple[MovePhase, ...]] = {
    "stopThenStart": ("pending", "placing", "preparing", "stoppingSource", "startingTarget"),
    "overlap": ("pending", "placing", "preparing", "startingTarget", "stoppingSource"),
    "handover": ("pending", "placing", "preparing", "startingTarget", "awaitingTarget", "cutover", "stoppingSource"),
}
"""The phases of a successful move, in order."""
NO_RETURN = "cannot be aborted from this point on"


def sections(tx: Tx, migration: Migration) -> Iterator[Section]:
    """Yield sections on why the job is moving, its progress, and what happens at the next deadline."""
    status, creator = migration.status, _creator(tx, migration)
    request = (Link(migration.ref), creator and f"requested by {creator}", migration.spec.reason)
    causes = map(cause_row, evacuations(tx, status.source_node) if status.source_node else ())
    yield Section("move-causes", "Reason for the move", (request, *causes))
    if status.phases:
        yield Section("phases", "Migration phases", tuple(_phase_rows(status, tx.now)))
    if status.phases and status.phases[-1].name not in MOVE_ENDS:
        yield Section("phase-deadline", "If this phase times out", (_at_deadline(tx, status),))


def next_steps(tx: Tx, migration: Migration, job: Job | None) -> tuple[str, ...]:
    """`job` is None if the migration's job has been deleted."""
    status = migration.status
    if status.is_finished:
        if job is None:
            return (command("get jobs", project=migration.project),)
        if status.outcome == "done":
            return (command("describe", job.ref),)
        return tuple(filter(None, (command("why", job.ref), remedies.migrate_job(tx, job))))
    watch = command("get", migration.ref, "-w")
    if is_irreversible(status):
        return (watch,)
    return (watch, command("migration abort", Name(migration.ref), "--reason", "TEXT"))


def timing(phase: PhaseTimes, now: float) -> tuple[str, str]:
    """Return a phase's elapsed time and its timeout, formatted for display."""
    elapsed = (now if phase.ended_at is None else phase.ended_at) - phase.started_at
    limit = "" if phase.deadline is None else f"of {format_duration(phase.deadline - phase.started_at)}"
    return "" if phase.name in MOVE_ENDS else format_duration(elapsed), limit


def evacuations(tx: Tx, node: str) -> Iterator[DrainPresenter | InterruptionPresenter]:
    """Yield the node's interruption and drain, if they are still active."""
    interruption, drain = resources.by_name(tx, Interruption, node), resources.by_name(tx, Drain, node)
    if interruption and interruption.status.outcome is None:
        yield InterruptionPresenter(interruption, tx.now)
    if drain and not drain.status.is_finished:
        yield DrainPresenter(drain, tx.now)


def must_leave(tx: Tx, job: Job) -> Section:
    """Return the drain's entry for a job that is on a draining node but is not moving."""
    drain = _running_drain(tx, job.status.node)
    rows = (
        (Link(drain.ref), entry.status, entry.reason)
        for entry in (drain.status.jobs if drain else ())
        if drain and job_ref(entry.job_id, entry.project) == job.ref
    )
    return Section("must-leave", "The job must move off its node because of", tuple(rows))


def find_migration(tx: Tx, job: Job) -> Migration | None:
    name = job.status.migration
    return None if name is None else resources.by_name(tx, Migration, name, job.project)


def lacks_target(job: Job) -> bool:
    """Return True if the job's move or update is still waiting for a target node."""
    move, deferred = job.status.move, job.status.deferred
    if move is not None and not move.is_finished:
        return move.phase == "placing" or (move.phase == "preparing" and move.target_node is None)
    return deferred is not None and deferred.reason == "NoFit"


def _strategy(status: MigrationStatus) -> Strategy:
    return status.strategy or "stopThenStart"


def _running_drain(tx: Tx, node: str | None) -> Drain | None:
    drain = resources.by_name(tx, Drain, node) if node else None
    return drain if drain and drain.is_active else None


def _creator(tx: Tx, migration: Migration) -> str:
    """Return the user who created the migration, or an empty string if a drain created it."""
    recent = events.list_for(tx, uid=migration.uid, limit=20, without=LIFECYCLE_EVENTS)
    return next((str(event.payload.get("by") or "") for event in reversed(recent) if event.type == AUDIT), "")


def _phase_rows(status: MigrationStatus, now: float) -> Iterator[Row]:
    """Yield the name, elapsed time, timeout and a note for each phase, including future phases."""
    *past, current = status.phases
    is_over = current.name in MOVE_ENDS
    yield from ((phase.name, *timing(phase, now), "") for phase in past)
    yield (current.name, *timing(current, now), joined("" if is_over else "current", status.reason, separator=": "))
    order = PHASES[_strategy(status)]
    for name in () if is_over else order[order.index(current.name) + 1 :]:
        yield (name, "", "", NO_RETURN if name == "stoppingSource" else "")


def _at_deadline(tx: Tx, status: MigrationStatus) -> str:
    """Describe what happens at the earlier of the current phase's deadline and the source node's forced eviction."""
    phase, source, drain = status.phases[-1], status.source_node or "", _running_drain(tx, status.source_node)
    evicted_at = drain.status.ends_at if drain and drain.status.force else None
    can_abort = not is_committed(_strategy(status), phase.name)
    if can_abort and evicted_at is not None and (phase.deadline is None or evicted_at <= phase.deadline):
        remaining = format_duration(evicted_at - tx.now)
        return (
            f"the forced drain of {source} will evict the job in {remaining}; it will be down until it starts elsewhere"
        )
    if phase.deadline is None:
        return "the move will wait indefinitely, and the job keeps running in the meantime"
    remaining = format_duration(phase.deadline - tx.now)
    if can_abort:
        return f"the move will be aborted in {remaining}, and the job will stay on {source}"
    if phase.name == "startingTarget":
        return f"the move will end in {remaining}; if the job is not running by then, it will be rescheduled"
    then = ", then the new one will start" if _strategy(status) == "stopThenStart" else "; the new one is running"
    return f"the old instance will be killed in {remaining}{then}"
