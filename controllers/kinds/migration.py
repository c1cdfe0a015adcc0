"""Migration: reports the move that the job itself makes, phase by phase."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.move_rules import is_past_return
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.runtime.watches import Watches
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.instants import whole_milliseconds
from rmctl.resources.kinds.job import Job, Move, MovePhase
from rmctl.resources.kinds.migration import JOB_UID_LABEL, Migration, MigrationStatus, PhaseTimes
from rmctl.resources.names import Ref, job_ref
from rmctl.resources.records.event import Event
from rmctl.store import listing
from rmctl.store.db.transaction import Tx

ALREADY_MOVING = "AlreadyMoving"
WORDS: dict[MovePhase, str] = {
    "pending": "waits for its turn",
    "placing": "looks for a place",
    "preparing": "prepares the new instance on {target}",
    "startingTarget": "starts the new instance on {target}",
    "awaitingTarget": "waits until the new instance on {target} can take over the output",
    "cutover": "hands the output over from {source} to {target}",
    "stoppingSource": "stops the old instance on {source}",
    "done": "runs on {target}",
    "aborted": "was aborted",
    "lost": "has lost both instances, and starts anew",
}


@dataclass(frozen=True)
class MigrationView:
    job: Job | None = None


def _migrations_of(tx: Tx, job: Job) -> list[Ref]:
    return listing.list_refs(tx, "migration", (JOB_UID_LABEL, job.uid))


class MigrationController:
    """Copies the state of the move from the row of the job, which alone decides on it."""

    kind = "migration"
    watches = (Watches(Job, _migrations_of, on=("removal",)),)

    def observe(self, resource: Migration, reader: FleetReader) -> MigrationView:
        job = reader.find(_job_of(resource))
        return MigrationView(job if isinstance(job, Job) else None)

    def decide(self, resource: Migration, view: MigrationView, facts: Facts) -> Decision:
        if resource.status.over:
            return Decision(finalizers=())
        status = _copied(resource, view.job, facts.now)
        return Decision(
            status.model_copy(update={"conditions": tuple(_conditions(resource, status))}),
            finalizers=() if status.over else None,
            events=tuple(_events(resource, status)),
            wake=(
                *((_job_of(resource),) if status.over or status.phase == "pending" else ()),
                *((Ref("drain", status.source_node),) if status.source_node and status != resource.status else ()),
            ),
        )


def _job_of(migration: Migration) -> Ref:
    return job_ref(migration.spec.job, migration.project)


def _copied(migration: Migration, job: Job | None, now: float) -> MigrationStatus:
    known = migration.status
    if job is None:
        return _ended(known, "aborted", "the job was deleted", now)
    move = job.status.move
    if move is not None and move.migration == migration.name:
        last = job.status.last_exit
        evicted = last is not None and last.cause == "evicted" and last.at >= whole_milliseconds(migration.created_at)
        return _of_move(known, job, move).model_copy(update={"evicted": evicted and move.phase == "aborted"})
    if move is not None and migration.name in move.refused:
        return _ended(known, "aborted", f"{ALREADY_MOVING}: migration/{move.migration} moves this job", now)
    if migration.deleting:
        return _ended(known, "aborted", "the migration was deleted", now)
    return known if known.phases else known.model_copy(update={"phases": (PhaseTimes(name="pending", started_at=now),)})


def _ended(known: MigrationStatus, phase: MovePhase, reason: str, now: float) -> MigrationStatus:
    phases = (*known.phases[:-1], *(one.model_copy(update={"ended_at": now}) for one in known.phases[-1:]))
    ended = PhaseTimes(name=phase, started_at=now, ended_at=now)
    return known.model_copy(
        update={"phase": phase, "phases": (*phases, ended), "outcome": phase, "reason": reason},
    )


def _of_move(known: MigrationStatus, job: Job, move: Move) -> MigrationStatus:
    ends = (*(step.started_at for step in move.steps[1:]), move.steps[-1].started_at if move.over else None)
    return known.model_copy(
        update={
            "phase": move.phase,
            "strategy": move.strategy,
            "source_node": move.source_node or None,
            "source_key": known.source_key or job.status.instance_key,
            "target_node": move.target_node,
            "target_key": None if move.target is None else f"{job.spec.role}@{move.migration}",
            "phases": tuple(
                PhaseTimes(name=step.name, started_at=step.started_at, ended_at=end, deadline=step.deadline)
                for step, end in zip(move.steps, ends, strict=True)
            ),
            "outcome": move.phase if move.over else None,
            "reason": move.reason,
        }
    )


def _conditions(migration: Migration, status: MigrationStatus) -> Iterator[Condition]:
    phase = status.phase
    words = WORDS[phase].format(source=status.source_node, target=status.target_node)
    message = f"{words}: {status.reason}" if status.over and status.reason else status.reason or words
    yield condition("Ready", phase == "done", phase[0].upper() + phase[1:], message)
    if status.over:
        yield condition("Abortable", False, "Finished", "the move is over")
    elif status.strategy is not None and is_past_return(status.strategy, phase):
        why = f"the old instance on {status.source_node} was ordered to stop, so the move goes to its end"
        yield condition("Abortable", False, "PastPointOfNoReturn", why)
    else:
        yield condition("Abortable", True, "BeforePointOfNoReturn", "the old instance still serves")
    if status.evicted:
        yield condition("Stalled", True, "Aborted", f"{message}; the job has left {status.source_node}")
    elif phase in ("aborted", "lost"):
        again = f"`rmctl migrate {migration.spec.job}` tries again"
        then = "the job stays where it was" if phase == "aborted" else "the job is placed anew by itself"
        yield condition("Stalled", True, phase.capitalize(), f"{message}; {then}. {again}")


def _events(migration: Migration, status: MigrationStatus) -> Iterator[Event]:
    """One event for each phase since the last pass."""
    before = {(one.name, one.started_at) for one in migration.status.phases}
    for one in status.phases:
        if (one.name, one.started_at) in before or one.name in ("done", "aborted", "lost"):
            continue
        words = WORDS[one.name].format(source=status.source_node, target=status.target_node)
        yield Event("MigrationPhase", f"{migration.spec.job} {words}", payload={"phase": one.name})
    if status.phase == "done":
        yield Event("MigrationCompleted", f"{migration.spec.job} runs on {status.target_node}")
    elif status.over:
        yield Event("MigrationAborted", f"{migration.spec.job}: {status.reason or status.phase}", "Warning")
