"""The state passed between the steps of a job's reconcile, and the decision built from it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TypeVarTuple

from rmctl.controllers.fleet.changes import AddNode, Release, Reserve
from rmctl.controllers.kinds.job.core import give_up, instances, queue_fields, restart_fields
from rmctl.controllers.kinds.job.core.instance_fields import without_instance
from rmctl.controllers.kinds.job.core.instances import InstanceState, NodeLost
from rmctl.controllers.kinds.job.core.life import HEARD, RELEASABLE, Life, life_of
from rmctl.controllers.kinds.job.core.restart_policy import recent_restarts, restart_limit
from rmctl.controllers.kinds.job.core.view import JobView, Sibling
from rmctl.controllers.messages import fix_and_restart
from rmctl.controllers.runtime.builder import Builder
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.scheduling.turn import queues_every_attempt
from rmctl.controllers.workloads.disruption.policy import protection_in_force
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.resources.conditions import Condition, complete_condition, condition, find
from rmctl.resources.durations import HOUR
from rmctl.resources.instants import next_after
from rmctl.resources.kinds.job import (
    CAPACITY_WAITS,
    Blocker,
    Deferral,
    DeferralReason,
    DisruptionCause,
    Job,
    JobStatus,
    Move,
    Verdict,
    Wait,
    WaitReason,
)
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.reasons import JobReason, Reason, meaning_of
from rmctl.resources.records.allocation import DRAINING, Allocation
from rmctl.resources.records.event import Event
from rmctl.resources.records.exits import exit_status
from rmctl.resources.values import changed

Arguments = TypeVarTuple("Arguments")

RECOVERY_MARGIN_SECONDS = 5.0
"""A crash loop is over once an instance has run this much longer than the one that crashed last."""
MAX_RECOVERY_SECONDS = (15.0, 30.0, 60.0)
"""Limits that time after two, three and more failures. Two failures alone must not outlast the default alert delay."""
RETRY_SECONDS = 30.0
"""How often a job that needs capacity retries. Time windows, refusals and plugins change without a write."""
LARGE_BACKLOG = 1000
"""Above this backlog size, each job retries less often, so that the pool's total retry rate stays constant."""
READY_REASONS: Mapping[WaitReason, JobReason] = {
    "BundleBroken": "Broken",
    "DataLost": "DataLost",
    "Edge": "WaitingForEdge",
    "Gang": "WaitingForGang",
    "Reservation": "WaitingForReservation",
    "Volume": "WaitingForVolume",
    "WaitingForJob": "WaitingForJob",
}
"""The reason of the Ready condition for each wait that does not report `Starting`."""


@dataclass(frozen=True)
class DecisionBuilder(Builder[JobStatus]):
    """Accumulates the results of one job reconcile."""

    job: Job
    view: JobView
    facts: Facts
    states: Mapping[str, InstanceState]
    """The evidence about each instance that has an allocation, keyed by instance ID."""
    lives: Mapping[str, Life]
    """What follows from that evidence. Read it through `life`, which also knows whether the instance is desired."""
    give_up_at: float | None = None
    """Set while the job is waiting for its last attempt's lost node. Until then, that instance is `unheard`."""
    ended_allocations: tuple[Allocation, ...] = ()
    """Allocations of ended instances, which are either reused for the next start or released."""
    needs_capacity: bool = False
    draining: frozenset[str] = frozenset()
    """The instances that this reconcile has ended for a cause that waits for open requests."""
    is_urgent: bool = False
    """True if this reconcile has ended an instance for any other cause."""
    ordered: frozenset[str] = frozenset()
    """The instances that this reconcile has ended for a cause that waits for their dependents."""
    announced: frozenset[str] = frozenset()
    """The instances that this reconcile has ended for a cause that begins with the job's warning."""
    is_abrupt: bool = False
    """True if this reconcile has ended an instance for a cause that never waits for a warning."""
    stored: DecisionBuilder | None = None
    """While `job` and `view` stand for the kept spec, the builder that has the stored ones."""
    has_unusable_kept_spec: bool = False
    """True if this reconcile has removed the kept spec from `view`. It is still in the store."""

    @classmethod
    def of(cls, job: Job, view: JobView, facts: Facts) -> DecisionBuilder:
        now = facts.now
        states = {
            allocation.instance: instances.state_of(allocation, job.spec, view, now) for allocation in view.allocations
        }
        lives = {
            allocation.instance: life_of(states[allocation.instance], is_silent=view.node(allocation.node).silent)
            for allocation in view.allocations
        }
        status = restart_fields.after_clock_change(job.status, facts.clock_set_at, now)
        protection = protection_in_force(job, view.budget, now, facts.clock_jump)
        # Every reconcile works out again what the job is waiting for.
        status = updated(status, wait=None, deferred=None, blocker=None, protection=protection)
        status = queue_fields.report_queue(status, None)
        ends_at = None if protection is None else protection.until
        builder = cls(job, view, facts, states, lives, now=now, status=status, next_reconcile=ends_at)
        for allocation in view.allocations:
            if not isinstance(state := states[allocation.instance], NodeLost):
                continue
            if state.may_return or give_up.awaits_report(job.spec, view, view.node(allocation.node), now):
                builder = _with_deadline(builder, allocation)
        return builder

    @property
    def wanted(self) -> str:
        """The ID of the desired instance. It includes the attempt number, so a new attempt replaces the instance."""
        return instances.wanted(self.job.uid, self.status)

    @property
    def wanted_state(self) -> InstanceState | None:
        return self.states.get(self.wanted)

    @property
    def wanted_life(self) -> Life | None:
        return self.lives.get(self.wanted)

    def life(self, instance: str | None) -> Life | None:
        """Return the life state of an instance, or None if it has no allocation."""
        life = self.lives.get(instance or "")
        if life in HEARD and instance not in (self.wanted, self.move_target):
            return "ending"
        if life == "unheard" and self.give_up_at is not None and instance != self.wanted:
            return "presumedLost" if instance == instances.wanted(self.job.uid, self.job.status) else life
        return life

    @property
    def wanted_allocation(self) -> Allocation | None:
        for allocation in self.view.allocations:
            if allocation.instance == self.wanted:
                return allocation
        return None

    @property
    def active_move(self) -> Move | None:
        move = self.status.move
        return None if move is None or move.is_finished else move

    @property
    def move_target(self) -> str | None:
        """The ID of the active move's new instance."""
        move = self.active_move
        return None if move is None else move.target

    @property
    def protected_instances(self) -> frozenset[str]:
        """The instances that must not be stopped."""
        return frozenset(() if self.job.deleting else filter(None, (self.wanted, self.move_target)))

    @property
    def colocated(self) -> list[Sibling]:
        """The jobs that must share a node with this job."""
        if not self.job.spec.co_locate_with:
            return []
        return [sibling for sibling in self.view.siblings if self.job.spec.is_colocated_with(sibling.job.spec)]

    @property
    def outdated(self) -> bool:
        """True if the current run uses an outdated spec. Such a run continues until its replacement can start."""
        return run_fingerprint(self.job.spec) != self.status.run_fingerprint

    @property
    def is_about_to_update(self) -> bool:
        """True if a restart should be left to the pending update: it is making progress, or there is no kept spec."""
        deferred = None if self.stored is None else self.stored.status.deferred
        return self.outdated if deferred is None else meaning_of("job", deferred.reason).nature == "changing"

    @property
    def queues_every_attempt(self) -> bool:
        return queues_every_attempt(self.job.spec, self.view.turn)

    @property
    def reserved(self) -> tuple[Allocation, ...]:
        """The allocations made by this reconcile."""
        return tuple(change.allocation for change in self.ledger_changes if isinstance(change, Reserve))

    @property
    def launches_node(self) -> bool:
        return any(isinstance(change, AddNode) for change in self.changes)

    def waiting(self, reason: WaitReason, *on: Ref, until: float | None = None) -> DecisionBuilder:
        """Have the job reconciled when one of these resources changes, and at the Unix time `until`.

        A second wait in the same reconcile adds to the first. The job's own effects and instances always enqueue it.
        """
        known = self.status.wait or Wait(reason=reason)
        deadline = next_after(self.now, (known.until, until))
        wait = updated(known, on=tuple(dict.fromkeys((*known.on, *map(str, on)))), until=deadline)
        retry_seconds = RETRY_SECONDS * max(1.0, self.view.waiting_jobs / LARGE_BACKLOG)
        retry_at = self.now + retry_seconds if reason in CAPACITY_WAITS else None
        return self.with_status(wait=wait).requeue_at(deadline, retry_at)

    def holding(
        self,
        reason: WaitReason,
        message: str,
        *on: Ref,
        until: float | None = None,
        node: str | None = None,
        stalled: tuple[Reason, str] | None = None,
        cite: Event | None = None,
    ) -> DecisionBuilder:
        """Report that a wait keeps the job from starting. `node` is the node on which it holds capacity."""
        ready = condition("Ready", False, READY_REASONS.get(reason, "Starting"), message)
        return self.waiting(reason, *on, until=until).report(ready, placed_on=node, stalled=stalled, cite=cite)

    def deferring(
        self,
        cause: DisruptionCause,
        reason: DeferralReason,
        message: str,
        *on: Ref,
        until: float | None = None,
        halted: bool = False,
    ) -> DecisionBuilder:
        """Record that a wait defers a disruption, leaving the current instance unchanged."""
        pool = (Ref("pool", self.job.spec.pool),) if reason in CAPACITY_WAITS else ()
        deferred = self.with_status(deferred=Deferral(cause=cause, reason=reason, message=message, halted=halted))
        return deferred.waiting(reason, *on, *pool, until=until)

    def transition(
        self, change: Callable[[JobStatus, *Arguments], JobStatus], *arguments: *Arguments
    ) -> DecisionBuilder:
        """Apply a named change from the module that owns the fields, such as `transitions` or `restart_fields`."""
        return changed(self, status=change(self.status, *arguments))

    def blocked_by(self, reason: str, message: str) -> DecisionBuilder:
        return self.with_status(blocker=Blocker(reason=reason, message=message))

    def adding_clause(self, clause: str) -> DecisionBuilder:
        """Append a clause to the message of the Ready condition, unless the job's state is unknown."""
        ready = find(self.status.conditions, "Ready")
        if ready is None or ready.status == "Unknown":
            return self
        amended = updated(ready, message=f"{ready.message}; {clause}")
        return self.with_status(conditions=tuple(amended if each is ready else each for each in self.status.conditions))

    def without_instance(self) -> DecisionBuilder:
        """Clear the status fields that describe a placed instance."""
        return changed(self, status=without_instance(self.status))

    def with_ended_allocations(self) -> DecisionBuilder:
        """Set `ended_allocations` to those whose instances have ended or never started, except a move's target."""
        allocations = (allocation for allocation in self.view.allocations if allocation.instance != self.move_target)
        ended = tuple(allocation for allocation in allocations if self.life(allocation.instance) in RELEASABLE)
        return changed(self, ended_allocations=ended)

    def releasing_allocations(self) -> DecisionBuilder:
        """Release the claims of instances that have ended."""
        released = tuple(Release(allocation.id) for allocation in self.ended_allocations)
        return changed(self, ledger_changes=self.ledger_changes + released, ended_allocations=())

    def keeping_allocations(self) -> DecisionBuilder:
        """Keep an ended instance's capacity for the next start, unless its node is unresponsive or draining."""
        if self.queues_every_attempt:
            return self.releasing_allocations().with_status(node=None)
        ended = self.ended_allocations
        kept = [each for each in ended if not (self.view.node(each.node).silent or is_draining_node(self, each.node))]
        kept = [each for each in kept if each.tenure != "borrowed"]  # nothing would return it in time
        others = changed(self, ended_allocations=tuple(each for each in ended if each not in kept))
        return others.releasing_allocations().with_status(node=kept[0].node if kept else None)

    @property
    def kept_on(self) -> str | None:
        """Where `keeping_allocations` has kept capacity, as the text for `placed_on`."""
        return self.status.node and f"{self.status.node}, capacity held for the next start"

    def report(
        self,
        ready: Condition,
        *,
        placed_on: str | None = None,
        unschedulable: tuple[Reason, str] | None = None,
        stalled: tuple[Reason, str] | None = None,
        next_reconcile: float | None = None,
        needs_capacity: bool = False,
        finalizers: tuple[str, ...] | None = None,
        cite: Event | None = None,
    ) -> DecisionBuilder:
        """Set the job's conditions and restart counts, and schedule the next reconcile.

        `unschedulable` and `stalled` are (reason, message) pairs. `next_reconcile` is a Unix time.
        """
        if (verdict := self._retried_verdict) is not None:
            ready = _as_try(ready)
            stalled = (verdict.reason, fix_and_restart(verdict.message, self.job.belongs_to, is_retried=True))
        restarted_at = recent_restarts(self.status, self.now)
        limit = restart_limit(self.job.spec, self.view.pool)
        looping, recovers_at = _crash_looping(self.job.status, self.status, ready, self.now)
        conditions = [ready, _unschedulable(placed_on, unschedulable), looping]
        conditions.append(complete_condition(ready))
        if stalled is not None:
            conditions.append(condition("Stalled", True, *stalled))
        status = updated(
            restart_fields.report_recent(self.status, restarted_at, limit),
            observed_generation=self.job.generation,
            conditions=tuple(filter(None, conditions)),
        )
        count_drops_at = restarted_at[0] + HOUR + 1 if restarted_at else None
        reported = changed(self, status=status, finalizers=finalizers, needs_capacity=needs_capacity, cite=cite)
        return reported.requeue_at(next_reconcile, count_drops_at, recovers_at)

    @property
    def _retried_verdict(self) -> Verdict | None:
        """The verdict that still stands while a try is in progress."""
        is_trying = self.status.retry is not None and self.status.phase != "dropped" and not self.job.deleting
        return self.status.verdict if is_trying else None

    def decision(self) -> Decision:
        """Build the decision.

        If the decision cancels an effect, the job is requeued immediately. Nothing else would enqueue it if the
        cancelled effect was never attempted.
        """
        decision = super().decision()
        return changed(decision, requeue_after=0.0) if self.cancel else decision


def _with_deadline(builder: DecisionBuilder, allocation: Allocation) -> DecisionBuilder:
    """Apply the deadline of an instance that is presumed lost, if it has one.

    A gang that runs again ends with the node's loss, because it is placed only after all its members have stopped.
    """
    job = builder.job
    view = builder.view
    instance = allocation.instance
    has_left = give_up.has_replica_left(job, view, allocation.node)
    is_protected = builder.status.protection is not None
    deadline = builder.now if has_left else give_up.find_deadline(job, view, allocation, is_protected=is_protected)
    if deadline is None and job.spec.gang_size is None:
        return builder
    state: InstanceState = NodeLost(may_return=False)
    if deadline is not None and builder.now < deadline:
        state = instances.state_of(allocation, job.spec, view, builder.now, is_awaited=True)
        builder = changed(builder, give_up_at=deadline)
    life = life_of(state, is_silent=True)
    return changed(builder, states={**builder.states, instance: state}, lives={**builder.lives, instance: life})


def is_draining_node(builder: DecisionBuilder, node: str) -> bool:
    """Return True if the node is draining, in which case no capacity is held there for this job."""
    fleet_node = builder.view.fleet.node(node)
    return fleet_node is not None and DRAINING in fleet_node.no_schedule and not builder.status.resuming


def _as_try(ready: Condition) -> Condition:
    """Keep the reason of a failed job during a try, unless the backlog or the disruption rules need the real one."""
    if ready.status == "Unknown" or meaning_of("job", ready.reason).holds_back:
        return ready
    return condition("Ready", False, "Dropped", f"has failed and is being tried again: it {ready.message}")


def _unschedulable(placed_on: str | None, refusal: tuple[Reason, str] | None) -> Condition | None:
    if refusal is not None:
        return condition("Unschedulable", True, *refusal)
    return None if placed_on is None else condition("Unschedulable", False, "Placed", placed_on)


def _crash_looping(
    before: JobStatus, status: JobStatus, ready: Condition, now: float
) -> tuple[Condition | None, float | None]:
    """Return the CrashLooping condition after two or more consecutive failures, and the time at which it will clear.

    It stays True while the job starts again, and once it is False, only another failure sets it.
    """
    failures = status.consecutive_failures
    last = status.last_exit
    started = status.started_at
    if failures < 2:
        return None, None
    previous = find(before.conditions, "CrashLooping")
    looping = previous is None or previous.status == "True" or failures != before.consecutive_failures
    recovers_at = None
    if looping and ready.status == "True":
        if last is not None and started is not None:
            limit = MAX_RECOVERY_SECONDS[: failures - 1][-1]
            until = started + min(last.ran_seconds + RECOVERY_MARGIN_SECONDS, limit)
            recovers_at = until if now < until <= now + 2 * limit else None  # the node's clock may be far ahead
        looping = recovers_at is not None
    exit_ = "" if last is None else f", most recently: {exit_status(last.code, last.signal)}"
    reason: Reason = "RepeatedExit" if looping else "Running"
    return condition("CrashLooping", looping, reason, f"{failures} consecutive failures{exit_}"), recovers_at
