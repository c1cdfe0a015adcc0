"""Invariants of a pool's queue: a job starts in order, outside nominations, and within its project's limits."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from rmctl.resources import conditions
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.pool_queue import Nomination, QueuePolicy
from rmctl.resources.kinds.reservation import Reservation
from rmctl.resources.quantities import milli
from rmctl.resources.records.allocation import Allocation
from rmctl.store.notifications import Released, Reserved, ResourceWritten
from tests.simulation.batch.queue_features import PROJECTS
from tests.simulation.laws import Laws
from tests.simulation.promises import LimitPassed

if TYPE_CHECKING:
    from tests.simulation.world import World

SERVICE_MILLI = 500
"""What a node may set aside for the node service."""
FIRST_RETRY_SECONDS = 5.0
CLOCK_SLACK_SECONDS = 0.002
EXEMPT_PRIORITY = -100
"""The highest priority at which a preemptible job is exempt from its project's limits."""


class QueueLaws(Laws):
    """Judges each new allocation by the state just before it, without the server's backlog or placer."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        assert world.mix is not None
        document = world.mix.pool.get("queue")
        self._policy = None if document is None else QueuePolicy.model_validate(document)
        self._known: set[str] = set()
        self._exempt: set[str] = set()
        """The allocations that do not count against their project's limits."""
        self._restarting: set[str] = set()
        """The jobs that have released an allocation in the current commit."""
        self._rejected_by: dict[str, str | None] = {}
        """The node that last rejected each job's start."""
        self._awaited: dict[str, set[str]] = {}
        """The nodes that are held for each queued reservation."""

    def notified(self, note: object) -> None:
        if isinstance(note, ResourceWritten) and isinstance(note.resource, Reservation):
            nomination = nomination_of(note.resource)
            self._awaited[note.resource.uid] = {held.node for held in nomination.nodes} if nomination else set()
        if isinstance(note, Released):
            self._restarting.add(note.allocation.uid)
        if isinstance(note, ResourceWritten) and isinstance(note.resource, Job):
            self._record_exemption(note.resource)
        if self._policy is None or not isinstance(note, Reserved) or note.allocation.id in self._known:
            return
        claim, watcher = note.allocation, self.world.watcher
        self._known.add(claim.id)
        self._record_exemption(watcher.jobs.get(claim.uid))
        members = self._members(claim.uid)
        if not members or claim.service or not self._comes_from_queue(members):
            return
        job = members[0]
        self.world.counts["starts from a queue"] += job.status.queue is not None
        others = [other for other in watcher.allocations.values() if other.id != claim.id]
        if any(other.reservation for other in others):  # these sums have no time windows
            return
        for problem in self._problems(job, claim, others, self._policy):
            self.world.fail(f"{job.ref} is placed on {claim.node}, {problem}")

    def committed(self, notes: Sequence[object]) -> None:
        self._restarting.clear()
        jobs = () if self._policy is None else self.world.watcher.jobs.values()
        self._rejected_by |= {j.uid: j.status.excluded_node for j in jobs if j.status.excluded_cause == "refused"}

    def _record_exemption(self, job: Job | None) -> None:
        backfills = self._policy is not None and self._policy.backfill
        if backfills and job is not None and job.spec.preemptible and job.spec.priority <= EXEMPT_PRIORITY:
            self._exempt.update(claim.id for claim in self.world.watcher.allocations.values() if claim.uid == job.uid)

    def _members(self, uid: str) -> list[Job]:
        """Return the job or, for a member of a gang, all members by rank."""
        jobs = self.world.watcher.jobs
        job = jobs.get(uid)
        if job is None or job.spec.gang_size is None:
            return [] if job is None else [job]
        members = (other for other in jobs.values() if (other.owner, other.spec.entry) == (job.owner, job.spec.entry))
        return sorted(members, key=lambda member: member.spec.rank)

    def _comes_from_queue(self, members: list[Job]) -> bool:
        """Return False for a restart or a move. An array's further slots do come from the queue."""
        return members[0].is_queued and self._restarting.isdisjoint(member.uid for member in members)

    def _problems(self, job: Job, claim: Allocation, others: list[Allocation], policy: QueuePolicy) -> Iterator[str]:
        counted = [other for other in others if other.id not in self._exempt]
        if claim.id not in self._exempt and not is_within_limit(job, counted, policy):
            self.world.fail(LimitPassed(f"{job.ref} takes project {job.project} over its limit"))
        if job.spec.co_locate_with:
            return
        is_first = claim.uid == job.uid
        on_node = [other for other in others if other.node == claim.node]
        for rival in self.world.watcher.jobs.values():
            if rival.uid == job.uid or not is_queued(rival):
                continue
            if self._intrudes(job, claim, rival, on_node):
                yield f"inside the nomination of {rival.ref}"
            if (
                is_first
                and order_of(rival, others, policy) < order_of(job, others, policy)
                and self._fits(rival, claim.node, others)
            ):
                yield f"although {rival.ref} is ahead of it and fits"

    def _intrudes(self, job: Job, claim: Allocation, rival: Job, on_node: list[Allocation]) -> bool:
        """Return True if the rival's nomination takes precedence, and can no longer be honored in time."""
        nomination = nomination_of(rival)
        if nomination is None or _precedence(job) < _precedence(rival):
            return False
        held = sum(node.vcpu_milli for node in nomination.nodes if node.node == claim.node)
        start = (nomination.start or 0.0) + CLOCK_SLACK_SECONDS

        def lasts(allocation: Allocation) -> bool:
            is_victim = allocation.id in (nomination.victims or ())
            return not is_victim and (allocation.ends_at is None or allocation.ends_at > start)

        needed = held + sum(allocation.capacity_milli for allocation in (claim, *on_node) if lasts(allocation))
        return bool(held) and lasts(claim) and needed > self.world.capacity_of(claim.node)

    def _fits(self, rival: Job, node: str, others: list[Allocation]) -> bool:
        """Return True only if the rival certainly fits: it has no placement rules, and no nomination is in its way."""
        assert self._policy is not None
        assert self.world.mix is not None
        status = rival.status
        if rival.project not in PROJECTS or status.excluded_node or status.refusals:
            return False
        if (agent := self.world.find_node(node)) is None or not agent.has_driver("process"):
            return False
        if any(node in nodes for nodes in self._awaited.values()):
            return False
        retry_at = (status.planned_at or 0.0) + FIRST_RETRY_SECONDS + CLOCK_SLACK_SECONDS
        if self._rejected_by.get(rival.uid) == node and self.world.scheduler.now <= retry_at:
            return False  # its last placement avoided this node, and the next one is not due yet
        for other in self.world.watcher.jobs.values():
            nomination = nomination_of(other)
            if nomination is None or other.uid == rival.uid or _precedence(other) > _precedence(rival):
                continue
            if other.project == rival.project or any(held.node == node for held in nomination.nodes):
                return False
        used = sum(other.capacity_milli for other in others if other.node == node and not other.service)
        services = sum(other.capacity_milli for other in others if other.node == node and other.service)
        free = self.world.capacity_of(node) - used - max(services, SERVICE_MILLI * (self.world.mix.service is not None))
        return vcpu_of(rival) <= free and is_within_limit(rival, others, self._policy)


def is_queued(job: Job) -> bool:
    ready = conditions.find(job.status.conditions, "Ready")
    is_current = job.status.observed_generation == job.generation and not job.deleting
    return is_current and ready is not None and ready.reason == "Queued"


def nomination_of(job: Job | Reservation) -> Nomination | None:
    return None if job.status.queue is None else job.status.queue.nomination


def _precedence(job: Job) -> tuple[int, float]:
    nomination = nomination_of(job)
    return -job.spec.priority, float("inf") if nomination is None else nomination.since


def order_of(job: Job, allocations: list[Allocation], policy: QueuePolicy) -> tuple[int, float, float]:
    share = _used(job.project, allocations) / policy.weight_of(job.project) if policy.fair_share else 0.0
    return -job.spec.priority, share, job.status.waiting_since or job.created_at


def is_within_limit(job: Job, allocations: list[Allocation], policy: QueuePolicy) -> bool:
    limit = policy.limits_of(job.project).get("vcpu")
    return limit is None or _used(job.project, allocations) + vcpu_of(job) <= milli(limit)


def _used(project: str, allocations: list[Allocation]) -> int:
    return sum(claim.capacity_milli for claim in allocations if claim.owner.project == project and not claim.service)


def vcpu_of(job: Job) -> int:
    return milli(job.spec.requirements.required_capacity)
