"""Builds the status entry and the migration for each job on a draining node."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property

from rmctl.controllers.runtime.decision import Apply
from rmctl.controllers.workloads.disruption.policy import Budget, find_start_problem, is_running_to_completion
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.resources import conditions
from rmctl.resources.commands import Name, quoted
from rmctl.resources.instants import rfc3339
from rmctl.resources.job_classes import runs_once
from rmctl.resources.kinds.drain import DRAIN_LABEL, Drain, DrainedJob, DrainJobState, ObstacleReason
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_entry import SecretKey, WholeSecret
from rmctl.resources.kinds.migration import JOB_UID_LABEL, MIGRATION_FINALIZER, Migration
from rmctl.resources.kinds.node import Node
from rmctl.resources.model import updated
from rmctl.resources.names import Ref, job_display_name
from rmctl.resources.records.messages import NOT_READY
from rmctl.resources.secret_references import describe_absence

RETRY_SECONDS = 30.0
"""Delay before a drain retries a failed move."""
UNCONFIRMED = "was told to stop while its node was not responding, and may run until the node returns"
AWAITED = "may have finished, so it is not restarted before its node returns or is given up"
REQUEUED = "is preemptible and fits on no other node, so it returns to the queue"
DEPARTED_STATES: frozenset[DrainJobState] = frozenset({"migrated", "moved", "terminated"})


@dataclass(frozen=True)
class ObservedJob:
    """A job that is or was on the node. `migrations` lists its migrations, oldest first."""

    ref: Ref
    job: Job | None = None
    on_node: bool = True
    """The job holds capacity on the node."""
    migrations: Sequence[Migration] = ()
    siblings: Sequence[Job] = ()
    """The other jobs in its bundle."""
    budget: Budget = field(default_factory=Budget)
    missing_secret: SecretKey | WholeSecret | None = None
    """A secret key that the job needs in order to start, but that does not exist."""
    left_behind: str = ""
    """The data that a move would not take along, in words that follow the job's name."""
    is_spared: bool = False
    """The job is on the node, and the drain's `force` does not apply to it."""

    @property
    def restarts_itself(self) -> bool:
        """True if the job has a new spec. It will restart on another node, which would abort a migration."""
        job = self.job
        return job is not None and job.status.run_fingerprint not in ("", run_fingerprint(job.spec))

    def returns_to(self, node: str) -> bool:
        """Return True if the job's move has turned back, because the job wrote data there while it stopped."""
        status = None if self.job is None else self.job.status
        return status is not None and status.resuming and bool(status.undeclared_data) and status.data_node == node

    @property
    def protected_user(self) -> Job | None:
        """A protected job that would restart if this job moved."""
        return self.budget.protected_users.get(job_display_name(self.ref.name))

    @property
    def start_problem(self) -> str | None:
        """Why the job would stay down if it were evicted, as a clause to follow "because"."""
        if self.job is None or not self.job.spec.active:
            return None
        if self.missing_secret is not None:
            return f"secret {describe_absence(self.missing_secret.secret, self.missing_secret.key)}"
        return find_start_problem(self.job)

    @property
    def is_between_attempts(self) -> bool:
        """True if the job only holds capacity for its next start. It releases that, so it needs no migration."""
        job = self.job
        if job is None or job.spec.gang_size is None:
            return job is not None and job.status.phase == "backoff"
        return not is_running_to_completion(job)

    @property
    def is_preempted(self) -> bool:
        terms = None if self.job is None else self.job.status.preemption
        return terms is not None and terms.preempted_for is not None

    def is_being_evicted(self, node: str, since: float) -> bool:
        """Return True if the job's eviction has begun, which can be before the drain times out."""
        status = None if self.job is None else self.job.status
        if status is None or status.phase != "stopping" or (last := status.last_exit) is None:
            return False
        return last.cause in ("evicted", "reclaimed") and last.node == node and last.at >= since

    @property
    def may_have_finished(self) -> bool:
        """True for finite work that is not evicted from a silent node."""
        job = self.job
        return job is not None and job.status.phase == "running" and runs_once(job.spec, self.budget.awaited_entries)

    @property
    def is_dropped_by_eviction(self) -> bool:
        spec = None if self.job is None else self.job.spec
        return spec is not None and spec.requirements.on_runtime_failure == "drop" and not spec.requeues

    @cached_property
    def active_migration(self) -> Migration | None:
        """The job's active migration, regardless of who requested it."""
        for migration in self.migrations:
            if not migration.status.is_finished:
                return migration
        return None

    def is_incoming(self, node: str) -> bool:
        """Return True if the job holds capacity on the node only for a move from another node."""
        status = None if self.job is None else self.job.status
        if status is None or status.move is None or status.move.source_node in ("", node):
            return False
        return status.node != node or (status.move.phase == "aborted" and status.phase == "stopping")

    def arrives_at(self, node: str) -> bool:
        move = self.active_migration
        return move is not None and move.status.target_node == node

    def needs_target(self, node: str) -> bool:
        """Return True if the job must move and has no target node yet."""
        job, move = self.job, self.active_migration
        if job is None or not self.on_node or job.deleting or not job.spec.active or job.status.node != node:
            return False
        return not self.is_between_attempts and (move is None or move.status.target_node is None)


def departed_job(observed: ObservedJob, node: str, previous: DrainedJob | None) -> DrainedJob:
    """Return the entry for a job that has left the node. Once recorded, the outcome does not change."""
    if previous is not None and previous.status in DEPARTED_STATES:
        return previous
    last = observed.migrations[-1] if observed.migrations else None
    if last is not None and last.status.outcome in (None, "done") and last.status.source_node == node:
        to = last.status.target_node
        outcome = f"moved to {to}, but {NOT_READY}" if last.status.target_unready else f"is running on {to}"
        return entry(observed, "migrated", outcome, last.name)
    if last is not None and last.status.outcome == "lost" and observed.job is not None and observed.job.status.node:
        return entry(observed, "moved", f"is restarting on {observed.job.status.node}: {last.status.reason}")
    return entry(observed, "moved", _describe_departure(observed.job))


def _describe_departure(job: Job | None) -> str:
    if job is None:
        return "was deleted"
    if job.spec.tasks is not None:
        return "has no more tasks on the node"
    if job.status.node is not None:
        return f"moved to {job.status.node} without a migration"
    ready = conditions.find(job.status.conditions, "Ready")
    return "has left the node" if ready is None or not ready.message else ready.message


def moving_job(observed: ObservedJob, move: Migration) -> DrainedJob:
    """Return the entry for a migrating job, which counts as stuck while no target node fits."""
    ready = conditions.find(move.status.conditions, "Ready")
    reason = "is waiting for its turn" if ready is None else ready.message
    is_preempting = observed.job is not None and observed.job.status.queue is not None
    stuck = move.status.phase == "placing" and bool(move.status.reason) and not is_preempting
    return entry(observed, "stuck" if stuck else "migrating", reason, move.name)


def name_of(observed: ObservedJob) -> str:
    """Return the job's display name, BUNDLE/ROLE/JOB."""
    return job_display_name(observed.ref.name)


def entry(observed: ObservedJob, status: DrainJobState, reason: str, migration: str | None = None) -> DrainedJob:
    return DrainedJob(
        job_id=name_of(observed),
        project=observed.ref.project,
        status=status,
        migration_id=migration,
        reason=reason,
    )


def stuck_job(observed: ObservedJob, obstacle: ObstacleReason, reason: str, would_fit: str | None = None) -> DrainedJob:
    move = observed.active_migration
    if observed.job is not None and (end := observed.job.spec.end_date_time) is not None:
        reason += f"; its endDateTime is {rfc3339(end)}"
    stuck = entry(observed, "stuck", reason, None if move is None else move.name)
    return updated(stuck, obstacle=obstacle, would_fit=would_fit, start_problem=observed.start_problem or "")


def requeued_job(observed: ObservedJob) -> DrainedJob:
    """Return the entry that tells a preemptible job to give way."""
    return updated(entry(observed, "terminated", REQUEUED), requeued=True)


def evicted_job(observed: ObservedJob, previous: DrainedJob | None, node: Node | None) -> DrainedJob:
    """The eviction clears the job's deferral, so a recorded start problem is retained."""
    if previous is not None and previous.status == "terminated" and previous.start_problem:
        return previous
    is_unknown = node is not None and node.status.is_missing
    if observed.job is not None and observed.job.spec.tasks is not None:
        return entry(observed, "terminated", UNCONFIRMED if is_unknown else "had any unfinished tasks evicted")
    if is_unknown and observed.may_have_finished:
        return entry(observed, "stuck", AWAITED)
    eviction = UNCONFIRMED if is_unknown else "was evicted"
    dropped = observed.is_dropped_by_eviction
    if not dropped and (problem := observed.start_problem):
        evicted = entry(observed, "terminated", f"{eviction}; it cannot start again, because {problem}")
        return updated(evicted, start_problem=problem)
    outcome = (
        "will not restart because onRuntimeFailure is drop" if dropped else "will restart elsewhere without penalty"
    )
    return entry(observed, "terminated", f"{eviction}; it {outcome}")


def restarting_job(observed: ObservedJob, job: Job) -> DrainedJob:
    """Return the entry for a job that leaves the node by restarting with a new spec."""
    deferred = "" if job.status.deferred is None else f": {job.status.deferred.message}"
    return entry(observed, "migrating", f"is restarting elsewhere with its new spec{deferred}")


def failed_move(drain: Drain, observed: ObservedJob, now: float) -> str | None:
    """Explain why the job's last move for this drain failed, or return None if it may be retried."""
    own = [migration for migration in observed.migrations if migration.labels.get(DRAIN_LABEL) == drain.uid]
    if not own or own[-1].status.outcome != "aborted":
        return None
    last = own[-1]
    if last.spec.abort is not None:
        return f"its move was aborted: {last.spec.abort.reason}. Run {quoted('migrate', Name(observed.ref))} to move it"
    ended = last.status.phases[-1].started_at if last.status.phases else last.created_at
    return f"its move failed: {last.status.reason}" if now < ended + RETRY_SECONDS else None


def migration_for(drain: Drain, observed: ObservedJob) -> Apply:
    """Build a migration. Its name is derived from the drain, job and attempt number, so creating it is idempotent."""
    assert observed.job is not None
    job, spec = observed.job, drain.spec
    name = job_display_name(job.name)
    names = {migration.name for migration in observed.migrations}
    candidates = (
        hashlib.sha256(f"{drain.uid} {job.uid} {n}".encode()).hexdigest()[:8] for n in range(1, len(names) + 2)
    )
    strategy = spec.strategy_of(name)
    forced = {"force": True} if (spec.force or drain.status.force) and not observed.is_spared else {}
    target = {"targetNodeId": node} if (node := spec.target_of(job.ref)) else {}
    reason = str(drain.ref)  # the job's project can read this, and the drain's own reason may concern other projects
    return Apply(
        Ref("migration", next(candidate for candidate in candidates if candidate not in names), job.project),
        {"job": name, **({} if strategy is None else {"strategy": strategy}), **forced, **target, "reason": reason},
        labels={JOB_UID_LABEL: job.uid, DRAIN_LABEL: drain.uid},
        finalizers=(MIGRATION_FINALIZER,),
        owned=False,
    )
