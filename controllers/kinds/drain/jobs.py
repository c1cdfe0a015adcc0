"""The state of each job of a drained node, and the migrations that are needed."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass

from rmctl.controllers.move_rules import is_past_return
from rmctl.controllers.runtime.decision import Apply
from rmctl.resources import conditions
from rmctl.resources.kinds.drain import DRAIN_LABEL, Drain, DrainedJob, DrainJobState, DrainSpec
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.migration import JOB_UID_LABEL, MIGRATION_FINALIZER, Migration
from rmctl.resources.names import Ref, people

RETRY_SECONDS = 30.0
"""How long after a failed move a drain tries again."""
LEFT: frozenset[DrainJobState] = frozenset({"migrated", "moved", "terminated"})


@dataclass(frozen=True)
class JobSeen:
    """A job that is or was on the node. `migrations` are its own, oldest first."""

    ref: Ref
    job: Job | None = None
    here: bool = True
    """It holds capacity on the node."""
    migrations: Sequence[Migration] = ()
    copy_down: Ref | None = None
    """The same job of the other copy, if it is down and will not be ready soon."""

    @property
    def under_way(self) -> Migration | None:
        """The migration that moves it, whoever asked for it."""
        return next((one for one in self.migrations if not one.status.over), None)

    def arrives_at(self, node: str) -> bool:
        move = self.under_way
        return move is not None and move.status.target_node == node

    def needs_place(self, node: str) -> bool:
        """Whether it has to move, and has no place yet."""
        job, move = self.job, self.under_way
        if job is None or not self.here or job.deleting or not job.spec.active or job.status.node != node:
            return False
        return job.status.phase != "backoff" and (move is None or move.status.target_node is None)


def left_job(seen: JobSeen, node: str, known: DrainedJob | None) -> DrainedJob:
    """The entry of a job that holds nothing on the node any more. What became of it is recorded once."""
    if known is not None and known.status in LEFT:
        return known
    last = seen.migrations[-1] if seen.migrations else None
    if last is not None and last.status.outcome in (None, "done") and last.status.source_node == node:
        return entry(seen, "migrated", f"runs on {last.status.target_node}", last.name)
    return entry(seen, "moved", _how_it_left(seen.job))


def _how_it_left(job: Job | None) -> str:
    if job is None:
        return "was deleted"
    if job.status.node is not None:
        return f"is on {job.status.node}, without a migration"
    ready = conditions.find(job.status.conditions, "Ready")
    return "has left the node" if ready is None or not ready.message else ready.message


def moving_job(seen: JobSeen, move: Migration) -> DrainedJob:
    """The entry of a job that a migration moves; it is stuck while there is no place."""
    ready = conditions.find(move.status.conditions, "Ready")
    reason = "waits for its turn" if ready is None else ready.message
    stuck = move.status.phase == "placing" and bool(move.status.reason)
    return entry(seen, "stuck" if stuck else "migrating", reason, move.name)


def is_past_returning(move: Migration) -> bool:
    return move.status.strategy is not None and is_past_return(move.status.strategy, move.status.phase)


def name_of(seen: JobSeen) -> str:
    """BUNDLE/ROLE/JOB"""
    return people(seen.ref.name)


def entry(seen: JobSeen, status: DrainJobState, reason: str, migration: str | None = None) -> DrainedJob:
    return DrainedJob(
        job_id=name_of(seen),
        project=seen.ref.project,
        status=status,
        migration_id=migration,
        reason=reason,
    )


def waits_for_copy(spec: DrainSpec, seen: JobSeen) -> str:
    """Why the job must not be interrupted: its other copy is down. Empty if the move leaves no gap."""
    if seen.job is None or seen.copy_down is None or _strategy(spec, seen.job) != "stopThenStart":
        return ""
    return f"waits for {people(seen.copy_down.name)}, the other copy, which is not ready; --force does not wait"


def _strategy(spec: DrainSpec, job: Job) -> str:
    return spec.strategies.get(people(job.name), spec.strategy) or job.spec.migration_strategy


def failed_move(drain: Drain, seen: JobSeen, now: float) -> str:
    """Why the job is not moved again yet: its last move for this drain failed. Empty if it may be tried."""
    own = [one for one in seen.migrations if one.labels.get(DRAIN_LABEL) == drain.uid]
    if not own or own[-1].status.outcome != "aborted":
        return ""
    last = own[-1]
    if last.spec.abort is not None:
        return f"its move was aborted: {last.spec.abort.reason}. `rmctl migrate {last.spec.job}` moves it"
    ended = last.status.phases[-1].started_at if last.status.phases else last.created_at
    return f"its move failed: {last.status.reason}" if now < ended + RETRY_SECONDS else ""


def migration_for(drain: Drain, seen: JobSeen) -> Apply:
    """A migration whose name follows from the drain, the job and the number of the try: a repeated pass adds none."""
    assert seen.job is not None
    job, spec = seen.job, drain.spec
    name = people(job.name)
    names = {one.name for one in seen.migrations}
    tries = (hashlib.sha256(f"{drain.uid} {job.uid} {n}".encode()).hexdigest()[:8] for n in range(1, len(names) + 2))
    strategy = spec.strategies.get(name, spec.strategy)
    forced = {"force": True} if spec.force or drain.status.force else {}
    reason = str(drain.ref)  # the job's project can read this, and the drain's own reason may concern other projects
    return Apply(
        Ref("migration", next(one for one in tries if one not in names), job.project),
        {"job": name, **({} if strategy is None else {"strategy": strategy}), **forced, "reason": reason},
        labels={JOB_UID_LABEL: job.uid, DRAIN_LABEL: drain.uid},
        finalizers=(MIGRATION_FINALIZER,),
        owned=False,
    )
