"""Reconciles a migration by mirroring the progress of the job's move, phase by phase."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.runtime.watches import Watches
from rmctl.controllers.workloads.move_phases import is_irreversible
from rmctl.resources.commands import quoted
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.instants import whole_milliseconds
from rmctl.resources.kinds.job import Job, Move, MovePhase
from rmctl.resources.kinds.migration import JOB_UID_LABEL, Migration, MigrationStatus, PhaseTimes
from rmctl.resources.model import updated
from rmctl.resources.names import Ref, job_ref
from rmctl.resources.reasons import MigrationReason
from rmctl.resources.records.event import Event
from rmctl.store import listing
from rmctl.store.db.transaction import Tx

ALREADY_MOVING = "AlreadyMoving"
PHASES: dict[MovePhase, tuple[MigrationReason, str]] = {
    "pending": ("Pending", "is waiting for its turn"),
    "placing": ("Placing", "is looking for a target node"),
    "preparing": ("Preparing", "is preparing the new instance on {target}"),
    "startingTarget": ("StartingTarget", "is starting the new instance on {target}"),
    "awaitingTarget": (
        "AwaitingTarget",
        "is waiting for the new instance on {target} to be ready to take over the output",
    ),
    "cutover": ("Cutover", "is handing over the output from {source} to {target}"),
    "stoppingSource": ("StoppingSource", "is stopping the old instance on {source}"),
    "done": ("Done", "is running on {target}"),
    "aborted": ("Aborted", "was aborted"),
    "lost": ("Lost", "lost both instances and is restarting"),
}
"""The reason and the message of the Ready condition in each phase."""


@dataclass(frozen=True)
class MigrationView:
    job: Job | None = None


def _migrations_of(tx: Tx, job: Job) -> list[Ref]:
    return listing.list_refs(tx, "migration", (JOB_UID_LABEL, job.uid))


class MigrationController:
    """Mirrors the move's state from the job's status. The job controller makes all decisions about the move."""

    kind = "migration"
    watches = (Watches(Job, _migrations_of, on=("removal",)),)

    def observe(self, resource: Migration, reader: FleetReader) -> MigrationView:
        job = reader.find(_job_of(resource))
        return MigrationView(job if isinstance(job, Job) else None)

    def decide(self, resource: Migration, view: MigrationView, facts: Facts) -> Decision:
        if resource.status.is_finished:
            return Decision(finalizers=())
        status = _mirror_status(resource, view.job, facts.now)
        return Decision(
            updated(status, conditions=tuple(_conditions(resource, status))),
            finalizers=() if status.is_finished else None,
            events=tuple(_events(resource, status)),
            enqueue=(_job_of(resource),) if status.is_finished or status.phase == "pending" else (),
        )


def _job_of(migration: Migration) -> Ref:
    return job_ref(migration.spec.job, migration.project)


def _mirror_status(migration: Migration, job: Job | None, now: float) -> MigrationStatus:
    previous = migration.status
    if job is None:
        return _aborted(previous, "the job was deleted", now)
    move = job.status.move
    if move is not None and move.migration == migration.name:
        status = _of_move(previous, job, move)
        if move.phase != "aborted":
            return status
        last = job.status.last_exit
        evicted = last is not None and last.cause == "evicted" and last.at >= whole_milliseconds(migration.created_at)
        return updated(status, evicted=evicted, source_ended=move.source not in ("", job.status.instance_id))
    if move is not None and migration.name in move.refused:
        return _aborted(previous, f"{ALREADY_MOVING}: migration/{move.migration} is already moving this job", now)
    if migration.deleting:
        return _aborted(previous, "the migration was deleted", now)
    return previous if previous.phases else updated(previous, phases=(PhaseTimes(name="pending", started_at=now),))


def _aborted(previous: MigrationStatus, reason: str, now: float) -> MigrationStatus:
    phases = (*previous.phases[:-1], *(updated(times, ended_at=now) for times in previous.phases[-1:]))
    ended = PhaseTimes(name="aborted", started_at=now, ended_at=now)
    return updated(previous, phase="aborted", phases=(*phases, ended), outcome="aborted", reason=reason)


def _of_move(previous: MigrationStatus, job: Job, move: Move) -> MigrationStatus:
    ends = (*(step.started_at for step in move.steps[1:]), move.steps[-1].started_at if move.is_finished else None)
    return updated(
        previous,
        phase=move.phase,
        strategy=move.strategy,
        source_node=move.source_node or None,
        source_key=previous.source_key or job.status.instance_key,
        target_node=move.target_node,
        target_key=None if move.target is None else f"{job.spec.role}@{move.migration}",
        phases=tuple(
            PhaseTimes(name=step.name, started_at=step.started_at, ended_at=end, deadline=step.deadline)
            for step, end in zip(move.steps, ends, strict=True)
        ),
        target_unready=move.target_unready,
        outcome=move.phase if move.phase in ("done", "aborted", "lost") else None,
        reason=move.reason,
        position_stored=move.position_stored,
    )


def _conditions(migration: Migration, status: MigrationStatus) -> Iterator[Condition]:
    phase = status.phase
    reason, text = PHASES[phase]
    description = text.format(source=status.source_node, target=status.target_node)
    message = (
        f"{description}: {status.reason}" if status.is_finished and status.reason else status.reason or description
    )
    yield condition("Ready", phase == "done", reason, message)
    if status.is_finished:
        yield condition("Abortable", False, "Finished", "the move has finished")
    elif is_irreversible(status):
        step = "has reported its position" if phase == "cutover" else "has been asked to stop"
        why = f"the old instance on {status.source_node} {step}, so the move must run to completion"
        yield condition("Abortable", False, "PastPointOfNoReturn", why)
    else:
        yield condition("Abortable", True, "BeforePointOfNoReturn", "the old instance is still serving")
    if status.evicted:
        yield condition("Stalled", True, "Aborted", f"{message}; the job has left {status.source_node}")
    elif status.source_ended:
        yield condition("Stalled", True, "Aborted", f"{message}; the job is no longer running on {status.source_node}")
    elif phase in ("aborted", "lost"):
        # This message is never revised, and whether the job can be moved again may change.
        retry = f"To retry, see {quoted('why', migration.ref)}"
        consequence = "the job stays on its node" if phase == "aborted" else "the job will be rescheduled automatically"
        yield condition("Stalled", True, reason, f"{message}; {consequence}. {retry}")


def _events(migration: Migration, status: MigrationStatus) -> Iterator[Event]:
    """Yield one event for each phase entered since the last reconcile."""
    before = {(times.name, times.started_at) for times in migration.status.phases}
    for times in status.phases:
        if (times.name, times.started_at) in before or times.name in ("done", "aborted", "lost"):
            continue
        _, text = PHASES[times.name]
        description = text.format(source=status.source_node, target=status.target_node)
        yield Event("MigrationPhase", f"{migration.spec.job} {description}", payload={"phase": times.name})
    if status.phase == "done":
        yield Event("MigrationCompleted", f"{migration.spec.job} is running on {status.target_node}")
    elif status.is_finished:
        _, text = PHASES[status.phase]
        yield Event("MigrationAborted", f"{migration.spec.job}: {status.reason or text}", "Warning")
