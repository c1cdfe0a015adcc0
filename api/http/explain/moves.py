"""The evidence that `why` has about moves: of a migration, of the job that it moves, of a drain and an interruption."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from rmctl.api.http.summary import summarize
from rmctl.controllers.move_rules import is_past_return
from rmctl.resources.durations import format_duration
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.job import MOVE_ENDS, Job, MovePhase
from rmctl.resources.kinds.migration import Migration, PhaseTimes, Strategy
from rmctl.resources.names import Ref, job_key, people
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.event import AUDIT, CHRONICLE
from rmctl.resources.resource import Resource
from rmctl.resources.wire import to_wire
from rmctl.store import events, nodes, resources
from rmctl.store.db.transaction import Tx

Stored = Resource[Any, Any]
Row = tuple[str, ...]
PHASES: Mapping[Strategy, tuple[MovePhase, ...]] = {
    "stopThenStart": ("pending", "placing", "preparing", "stoppingSource", "startingTarget"),
    "overlap": ("pending", "placing", "preparing", "startingTarget", "stoppingSource"),
    "handover": (
        "pending",
        "placing",
        "preparing",
        "startingTarget",
        "awaitingTarget",
        "cutover",
        "stoppingSource",
    ),
}
"""The phases of a move that goes well, in their order."""
NO_RETURN = "from here on it cannot be aborted"


class MoveView(NamedTuple):
    """The phases of a migration that has begun; `phase` is the latest."""

    strategy: Strategy
    phases: Sequence[PhaseTimes]
    source: str
    reason: str

    @property
    def phase(self) -> PhaseTimes:
        return self.phases[-1]

    @property
    def over(self) -> bool:
        return self.phase.name in MOVE_ENDS


def view_of(migration: Migration) -> MoveView | None:
    """None until the first pass over the migration."""
    status = migration.status
    if not status.phases:
        return None
    return MoveView(status.strategy or "stopThenStart", status.phases, status.source_node or "", status.reason)


def phase_rows(view: MoveView, now: float) -> tuple[Row, ...]:
    """Name, time taken, limit and a note for each phase, those to come included."""
    rows = [(one.name, _took(one, now), _limit(one), _note(one, view)) for one in view.phases]
    if view.over:
        return tuple(rows)
    order = PHASES[view.strategy]
    to_come = order[order.index(view.phase.name) + 1 :]
    rows += [(name, "", "", NO_RETURN if name == "stoppingSource" else "") for name in to_come]
    return tuple(rows)


def _took(phase: PhaseTimes, now: float) -> str:
    if phase.name in MOVE_ENDS:
        return ""
    return format_duration((now if phase.ended_at is None else phase.ended_at) - phase.started_at)


def _limit(phase: PhaseTimes) -> str:
    return "" if phase.deadline is None else f"of {format_duration(phase.deadline - phase.started_at)}"


def _note(phase: PhaseTimes, view: MoveView) -> str:
    if phase is not view.phase:
        return ""
    return view.reason if view.over else f"now{': ' if view.reason else ''}{view.reason}"


def eviction_at(tx: Tx, node: str) -> float | None:
    """When a forced drain evicts the jobs that are still on the node."""
    drain = resources.find(tx, Ref("drain", node)) if node else None
    return drain.status.ends_at if isinstance(drain, Drain) and drain.runs and drain.status.force else None


def lacks_target(job: Job) -> bool:
    """Whether a move or an update of the job is still looking for a node."""
    move, deferred = job.status.move, job.status.deferred
    if move is not None and not move.over:
        return move.phase == "placing" or (move.phase == "preparing" and move.target_node is None)
    return deferred is not None and deferred.reason == "NoFit"


def at_deadline(view: MoveView, now: float, evicted_at: float | None = None) -> tuple[str, ...]:
    """What happens at the first deadline: the current phase's, or the eviction from the source node."""
    if view.over:
        return ()
    is_first = evicted_at is not None and (view.phase.deadline is None or evicted_at <= view.phase.deadline)
    if evicted_at is not None and is_first and not is_past_return(view.strategy, view.phase.name):
        left = format_duration(evicted_at - now)
        return (f"in {left} the forced drain of {view.source} evicts the job, which is down until it starts elsewhere",)
    if view.phase.deadline is None:
        return ("the move waits for as long as it takes, and the job runs meanwhile",)
    left = format_duration(view.phase.deadline - now)
    if not is_past_return(view.strategy, view.phase.name):
        return (f"in {left} the move is aborted, and the job stays on {view.source}",)
    if view.phase.name == "startingTarget":
        return (f"in {left} the move ends: the job stays if it runs by then, and is placed anew if not",)
    killed = f"in {left} the old instance is killed"
    return (
        f"{killed}, then the new one starts" if view.strategy == "stopThenStart" else f"{killed}; the new one runs",
    )


def causes(tx: Tx, migration: Migration, source: str | None) -> tuple[Row, ...]:
    """Who asked for the move, and the drain and the interruption of the node that the job leaves."""
    by = _creator(tx, migration)
    asked = f"asked for by {by}" if by else ""
    return ((str(migration.ref), asked, migration.spec.reason), *(leaving(tx, source) if source else ()))


def _creator(tx: Tx, migration: Migration) -> str:
    """The user who created it; empty for one that a drain created."""
    found = [
        event for event in events.list_for(tx, uid=migration.uid, limit=20, without=CHRONICLE) if event.type == AUDIT
    ]
    return str(found[-1].payload.get("by") or "") if found else ""


def leaving(tx: Tx, node: str) -> tuple[Row, ...]:
    """The interruption and the drain of a node that are not over."""
    known = (resources.find(tx, Ref(kind, node)) for kind in ("interruption", "drain"))
    return tuple(_summary_row(tx, found) for found in known if found is not None and not is_over(found))


def has_to_leave(tx: Tx, job: Stored) -> tuple[Row, ...]:
    """The drain of its node, and what it says of a job that does not move."""
    drain = resources.find(tx, Ref("drain", job.status.node)) if job.status.node else None
    if not isinstance(drain, Drain) or not drain.runs:
        return ()
    name = people(job.name)
    entry = next((one for one in drain.status.jobs if (one.job_id, one.project) == (name, job.project)), None)
    return () if entry is None else ((str(drain.ref), entry.status, entry.reason),)


def drain_rows(tx: Tx, node: str) -> tuple[Row, ...]:
    """The drain of a node, also if it is over."""
    found = resources.find(tx, Ref("drain", node))
    return () if found is None else (_summary_row(tx, found),)


def _summary_row(tx: Tx, resource: Stored) -> Row:
    return (str(resource.ref), summarize(to_wire(resource), now=tx.now).detail, getattr(resource.spec, "reason", ""))


def is_over(resource: Stored) -> bool:
    """Whether a drain or an interruption has ended."""
    status = resource.status
    return status.outcome is not None if resource.ref.kind == "interruption" else bool(status.over)


def find_job(tx: Tx, migration: Migration) -> Job | None:
    key = job_key(migration.spec.job)
    found = None if key is None else resources.find(tx, Ref("job", key.wire, migration.project))
    return found if isinstance(found, Job) else None


def failed_target(tx: Tx, migration: Migration, job: Job) -> Instance | None:
    """The new instance of a move that failed, if it has ended."""
    if migration.status.outcome not in ("aborted", "lost"):
        return None
    found = nodes.list_instances(tx, uid=job.uid)
    return next((one for one in found if one.key == migration.status.target_key and not one.alive), None)


def find_migration(tx: Tx, job: Stored) -> Migration | None:
    """The migration that moves the job."""
    name = job.status.migration
    found = None if name is None else resources.find(tx, Ref("migration", name, job.project))
    return found if isinstance(found, Migration) else None


def drained_jobs(drain: Drain) -> tuple[Row, ...]:
    """Job, state, reason and migration. Those that cannot move come first."""
    order = ("stuck", "migrating", "terminated", "moved", "migrated")
    jobs = sorted(drain.status.jobs, key=lambda one: (order.index(one.status), one.project, one.job_id))
    return tuple(
        (f"job/{one.job_id}", one.status, one.reason, f"migration/{one.migration_id}" if one.migration_id else "")
        for one in jobs
    )


def migration_steps(migration: Migration) -> tuple[str, ...]:
    job, view = migration.spec.job, view_of(migration)
    if migration.status.outcome == "done":
        return (f"rmctl describe job/{job}",)
    if migration.status.over:
        return (f"rmctl why job/{job}", f"rmctl migrate {job}")
    watch = f"rmctl get {migration.ref} -w"
    if view is not None and is_past_return(view.strategy, view.phase.name):
        return (watch,)
    return (watch, f"rmctl migration abort {migration.name} --reason TEXT")


def drain_steps(tx: Tx, drain: Drain) -> tuple[str, ...]:
    """For a drain that cannot go on: both ways out. A node that is gone or being terminated cannot be uncordoned."""
    node, status = drain.spec.node, drain.status
    stored = resources.find(tx, Ref("node", node))
    if stored is None and status.phase == "done":
        return ("rmctl get nodes",)
    if stored is not None and stored.status.terminate is not None:
        return (f"rmctl why {stored.ref}",)
    if status.phase in ("waiting", "partial", "failed") and not status.cancelled:
        first = f"rmctl drain {node} --force --reason TEXT" if status.force_helps else "rmctl secret set NAME KEY"
        return (first, f"rmctl uncordon {node}")
    return (f"rmctl uncordon {node}",) if status.over else (f"rmctl get {drain.ref} -w",)
