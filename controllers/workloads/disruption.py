"""The disruption policy, which decides whether a job may be stopped, reloaded or moved now.

The job controller checks it before disrupting an instance, as do `plan`, `why` and `drain --dry-run`.

A job's *peers* are the other jobs from the same entry (across `count` and both replicas) or the same node service. A
ready job acquires a *permit* when it is disrupted, and holds it until it is ready again or has failed. The permit is
written only by the job's own reconcile, in the transaction that read the peers. Write transactions are serialized, so
the next job to check always sees it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Literal

from rmctl.resources import conditions
from rmctl.resources.commands import Name, quoted
from rmctl.resources.health import assess
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.job import DisruptionCause, Job
from rmctl.resources.kinds.job_preemption import PREEMPTIBLE_PRIORITY
from rmctl.resources.kinds.job_protection import Protection, protection_of
from rmctl.resources.kinds.migration import Strategy
from rmctl.resources.kinds.node_service import NodeService
from rmctl.resources.names import job_display_name

PERMIT_TIMEOUT_SECONDS = 600.0
"""The default for owners that do not set `update.readyTimeoutSeconds`."""
FINAL_SHARE_OF_DRAIN = 1 / 3
"""The final fraction of a forced drain's timeout, during which the drain no longer waits for permits."""


class Urgency(IntEnum):
    """How urgent a disruption is. Each level waives one more rule than the level before it."""

    NORMAL = 0
    FORCED = 1
    """May disrupt the last ready job, and a protected one. Used by `--force`."""
    IMMEDIATE = 2
    """Also skips waiting for permits. Used by `restart JOB`, and by a forced drain that is running out of time."""
    OVERRIDE = 3
    """Also terminates run-to-completion jobs. Used by `stop --now`, deletion and eviction."""


@dataclass(frozen=True)
class Request:
    cause: DisruptionCause
    urgency: Urgency = Urgency.NORMAL
    overlap: bool = False
    """True if the replacement becomes ready before the old instance stops."""
    exempt: bool = False
    """True if the request skips the wait for permits, as `IMMEDIATE` does, without overriding a protection."""


@dataclass(frozen=True)
class Budget:
    """Limits how many jobs in a group may be disrupted concurrently, and for how long."""

    max_unavailable: int = 1
    all_at_once: bool = False
    timeout_seconds: float = PERMIT_TIMEOUT_SECONDS
    protection: Protection | None = None
    """The bundle's protection, which each job copies to its status while it lasts."""

    @classmethod
    def of(cls, owner: object) -> Budget:
        match owner:
            case Bundle():
                update = owner.spec.update
                all_at_once = update.strategy == "allAtOnce"
                return cls(update.max_unavailable, all_at_once, update.ready_timeout_seconds, protection_of(owner))
            case NodeService():
                timeout = owner.spec.update.ready_timeout_seconds or PERMIT_TIMEOUT_SECONDS
                return cls(owner.spec.update.max_unavailable, timeout_seconds=timeout)
            case _:
                return cls()


@dataclass(frozen=True)
class Proceed:
    needs_permit: bool = True
    exempt: bool = False
    """True if the request is exempt from the budget."""
    leaves_none_ready: bool = False
    """True if this is the last ready job among its peers and is not replaced first. Callers issue a warning."""


@dataclass(frozen=True)
class Wait:
    reason: Literal["RunningToCompletion", "Protected", "Busy", "LastReady", "Active"]
    job: Job
    """The blocking job, which is still running, protected, holding a permit, not ready, or about to take over."""

    @property
    def is_brief(self) -> bool:
        """Whether the wait ends by itself, once another job has had its turn or the bundle has switched."""
        return self.reason in ("Busy", "Active")


def may_disrupt(job: Job, siblings: Sequence[Job], request: Request, budget: Budget) -> Proceed | Wait:
    """Decide whether the job may be disrupted. `siblings` are the other jobs in its bundle or node service.

    Co-located jobs move together: all of them must be allowed, and they do not wait for each other's permits.
    """
    if request.urgency < Urgency.OVERRIDE and (member := running_gang_member(job, siblings)) is not None:
        return Wait("RunningToCompletion", member)
    group = co_located(job, siblings) if request.cause == "move" else []
    moving = {job.uid, *(member.uid for member in group)}
    others = [sibling for sibling in siblings if sibling.uid not in moving]
    verdicts = [_evaluate(member, others, request, budget) for member in (job, *group) if not _is_ahead(member, job)]
    return next((verdict for verdict in verdicts if isinstance(verdict, Wait)), verdicts[0])


def may_preempt(job: Job, priority: int) -> bool:
    """Decide whether a queued job of this priority may evict the job. By opting in, the job has waived its budget."""
    terms, own = job.status.preemption, job.spec.priority
    if terms is not None and terms.exempt:
        own = min(own, PREEMPTIBLE_PRIORITY)
    elif not job.spec.preemptible:
        return False
    is_moving = job.status.move is not None and not job.status.move.is_finished
    is_protected = job.status.protection is not None and (terms is None or terms.preempted_for is None)
    return own < priority and not (is_moving or is_protected)


def protection_in_force(job: Job, budget: Budget, now: float) -> Protection | None:
    """Return the job's or its bundle's protection, whichever ends later."""
    current = [each for each in (protection_of(job), budget.protection) if each is not None and each.until > now]
    return max(current, key=lambda protection: protection.until, default=None)


def _is_ahead(member: Job, job: Job) -> bool:
    """Return True if a job of the same replica has gone to another node, where it cannot start until `job` follows."""
    is_elsewhere = job.status.node is not None and member.status.node not in (None, job.status.node)
    return (
        is_elsewhere and member.spec.shares_replica and job.status.shares_replica and member.status.phase == "starting"
    )


def _evaluate(job: Job, others: Sequence[Job], request: Request, budget: Budget) -> Proceed | Wait:
    if request.urgency < Urgency.OVERRIDE and is_running_to_completion(job):
        return Wait("RunningToCompletion", job)
    if not is_serving(job):
        return Proceed(needs_permit=False)
    if job.status.protection is not None and request.urgency < Urgency.FORCED and request.cause != "addresses":
        return Wait("Protected", job)
    peers = peers_of(job, others, with_stopped=request.cause == "move")
    is_last = bool(peers) and not request.overlap and not any(map(is_available, peers))
    if request.exempt or request.urgency >= Urgency.IMMEDIATE or (budget.all_at_once and request.cause != "move"):
        return Proceed(exempt=True, leaves_none_ready=is_last)
    other_replica, same_group = _permit_holders(job, others)
    if other_replica or len(same_group) >= budget.max_unavailable:
        return Wait("Busy", (other_replica or same_group)[0])
    if is_last and request.urgency < Urgency.FORCED and not job.spec.node_service:
        if same_group:
            return Wait("Busy", same_group[0])
        if request.cause != "addresses":  # the peers may be down because they have the old address too
            return Wait("LastReady", peers[0])
    if (successor := _find_successor(job, others, peers, request)) is not None:
        return Wait("Active", successor)
    return Proceed(leaves_none_ready=is_last)


def _find_successor(job: Job, others: Sequence[Job], peers: Sequence[Job], request: Request) -> Job | None:
    """Return the job's counterpart if stopping the job would disable the active replica, and the standby is fit.

    A restart for new addresses causes no switch, or two bundles that refer to each other would never stop switching.
    """
    replica, role = job.spec.replica, job.spec.role
    if replica is None or not replica.vital or job.spec.is_standby or job.spec.failover_seconds is None:
        return None
    if request.overlap or request.urgency >= Urgency.FORCED or request.cause in ("reload", "addresses"):
        return None
    vital = [other for other in others if other.spec.is_standby and other.spec.replica and other.spec.replica.vital]
    available = {
        other.spec.entry: other for other in vital if is_available(other) and other.spec.active and not other.deleting
    }
    is_needed = not any(peer.spec.role == role and is_available(peer) for peer in peers)
    return (
        available.get(job.spec.entry) if is_needed and all(other.spec.entry in available for other in vital) else None
    )


def is_available(job: Job) -> bool:
    return is_serving(job) and job.status.disruption is None


def _permit_holders(job: Job, others: Sequence[Job]) -> tuple[list[Job], list[Job]]:
    """Return the permit holders in the other replica, and the permit holders in the job's own group."""
    holders = [other for other in others if other.status.disruption is not None]
    if job.spec.node_service:  # jobs on nodes that the service is leaving do not use up the budget
        holders = [holder for holder in holders if not holder.deleting]
    other_replica = [holder for holder in holders if holder.spec.role != job.spec.role]
    return other_replica, [holder for holder in holders if is_same_group(job, holder)]


def move_request(
    job: Job, siblings: Sequence[Job], urgency: Urgency, chosen: Callable[[Job], Strategy | None] = lambda _: None
) -> Request:
    """Build the disruption request for a move. It counts as overlapping only if every co-located job's move overlaps.

    `chosen` returns the drain's strategy for a job that has not started moving.
    """

    def strategy(member: Job) -> Strategy:
        move = member.status.move
        return (chosen(member) or member.spec.migration_strategy) if move is None or move.is_finished else move.strategy

    return Request("move", urgency, overlap="stopThenStart" not in map(strategy, (job, *co_located(job, siblings))))


def is_serving(job: Job) -> bool:
    """Return True if the job has a ready instance, even one started from an older spec."""
    if job.status.phase != "running":
        return False
    ready = conditions.find(job.status.conditions, "Ready")
    return job.status.kept or (ready is not None and ready.status == "True")


def is_held_by_protection(jobs: Iterable[Job]) -> bool:
    """Return True if a job is waiting for a protection to end, and no job is unready for another reason."""
    healths = (assess("job", job.status.conditions) for job in jobs if job.status.conditions)
    return {health.reason for health in healths if health.status != "True"} == {"Protected"}


def is_running_to_completion(job: Job) -> bool:
    """Return True if the job runs to completion and may already have started."""
    was_service = job.spec.is_cron and job.status.schedule is None and not job.spec.run_to_completion
    if not job.spec.runs_to_completion or was_service:
        return False
    return job.status.phase in ("starting", "running") and (job.status.instance_id or job.status.tasks) is not None


def running_gang_member(job: Job, siblings: Sequence[Job]) -> Job | None:
    """Return a running member of the job's gang, preferably the job itself. Disrupting one member stops them all."""
    if job.spec.gang_size is None:
        return None
    members = (other for other in (job, *siblings) if is_same_group(job, other) and not other.deleting)
    return next((other for other in members if other.status.phase == "running" and other.status.gang is not None), None)


def is_same_group(job: Job, other: Job) -> bool:
    return job.spec.node_service or other.spec.entry == job.spec.entry


def peers_of(job: Job, siblings: Sequence[Job], *, with_stopped: bool) -> list[Job]:
    """Return the jobs that could serve in place of this job.

    Jobs stopped by an operator are included only if `with_stopped` is set, so that they do not block updates forever.
    """
    return [
        other
        for other in siblings
        if is_same_group(job, other) and not other.deleting
        if other.status.phase != "completed" and other.spec.schedule is None and other.spec.gang_size is None
        if with_stopped or other.spec.active or is_serving(other)
    ]


def co_located(job: Job, siblings: Sequence[Job]) -> list[Job]:
    """Return the siblings that must share a node with this job."""
    names = job.spec.co_locate_with
    return [other for other in siblings if other.spec.role == job.spec.role and other.spec.job_name in names]


def urgency_of_drain(drain: Drain, now: float) -> Urgency:
    """Return the drain's current urgency. An interruption counts as a forced drain."""
    if not drain.is_active or not (drain.spec.force or drain.status.force):
        return Urgency.NORMAL
    immediate_at = drain_escalates_at(drain)
    return Urgency.IMMEDIATE if immediate_at is not None and now >= immediate_at else Urgency.FORCED


def drain_escalates_at(drain: Drain) -> float | None:
    """Return the Unix time at which a forced drain stops waiting for permits."""
    started, ends_at = drain.status.started, drain.status.ends_at
    return None if started is None or ends_at is None else ends_at - (ends_at - started) * FINAL_SHARE_OF_DRAIN


ACTIVITY: dict[DisruptionCause, str] = {
    "update": "being updated",
    "restart": "restarting",
    "reload": "reloading its files",
    "addresses": "restarting with new addresses",
    "move": "moving",
    "stop": "being stopped",
    "deletion": "being deleted",
    "eviction": "being evicted",
    "schedule": "starting its next run",
}


def explain(wait: Wait, cause: DisruptionCause) -> str:
    """Describe what the job is waiting for and how to proceed. The caller prefixes this with "is waiting: "."""
    name, permit = job_display_name(wait.job.name), wait.job.status.disruption
    match wait.reason:
        case "RunningToCompletion":
            return f"{name} has not completed yet; run {quoted('stop', Name(wait.job.ref), '--now')} to stop it"
        case "Protected":
            protection = wait.job.status.protection
            assert protection is not None
            holder = wait.job.ref if protection.by == str(wait.job.ref) else wait.job.belongs_to
            clear = quoted("protect", holder, "--clear")
            return f"{name} is protected until {rfc3339(protection.until)}; run {clear} to proceed now"
        case "Busy":
            activity = cause if permit is None else permit.cause
            end = "exit" if activity in ("stop", "deletion") else "be ready again"
            return f"{name} is {ACTIVITY[activity]} and must {end} first"
        case "Active":
            return f"its replica is active, so the bundle first switches to {name}"
        case "LastReady":
            override = "--force" if cause == "move" else "`update.strategy: allAtOnce`"
            return f"it is the last ready job, and {name} is not ready; use {override} to proceed anyway"
