"""The reconcile loop: claims keys from the work queue and commits each controller's decision."""

# 1. A write enqueues keys: a client applies a bundle, or an agent reports an instance. Before the writer commits it,
#    it calls `run`, which claims the ready keys one at a time, without a lease.
# 2. The key's controller observes the open transaction, including everything that earlier reconciles stored in it, and
#    decides.
# 3. `commit` stores the decision as part of the same transaction. If that fails, none of it is stored, and the key is
#    retried after a backoff. If the ledger lacks capacity, the controller decides again without that node.
# 4. The decision may enqueue more keys, such as those of a new job or of its owner. They are reconciled next.
# 5. After COMMIT the effect workers apply the recorded effects.
#
# A transaction runs a bounded number of reconciles, within a `TimeBudget`. The dispatcher starts the next one when
# more keys are ready.
# Under load the loop pauses briefly between transactions, so that one reconcile covers several writes.
# A key that is waiting for a timer may run slightly late, so that several timers share a transaction.
# The keys of a large apply wait in the bulk lane, and are admitted in batches whenever no other key is ready.

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import structlog

from rmctl.controllers.runtime import pausing
from rmctl.controllers.runtime.clock_changes import DOUBTFUL_SECONDS, ClockEpoch
from rmctl.controllers.runtime.commit import commit
from rmctl.controllers.runtime.controller import Controller, Domain
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.runtime.outcomes import LogFields, Outcomes
from rmctl.controllers.runtime.retry import RetryingWriter
from rmctl.controllers.runtime.time_budget import TimeBudget
from rmctl.resources import conditions
from rmctl.resources.instants import earliest
from rmctl.resources.resource import ManagedResource
from rmctl.store import queue, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment, Task
from rmctl.store.errors import Failed, InsufficientCapacity, RetryTransaction
from rmctl.store.maintenance import retention
from rmctl.store.notifications import KeyDue
from rmctl.store.queue import QueueClaim
from rmctl.store.store import Store, notifications_of

log = structlog.get_logger("rmctl.pass")
MAX_RECONCILES_PER_TX = 256
CLAIM_BATCH_SIZE = 32
"""Kept small, because an urgent key may be enqueued during a batch."""
BULK_EVERY = 512
"""The maximum number of main-lane reconciles before the bulk lane gets a turn."""
GATHER_SECONDS = 0.01
"""The pause between transactions, which lets work accumulate for the next one."""
TIMER_SLACK_SECONDS = 0.1
"""The minimum time from a transaction to the next timer, so that a backlog's retries share their commits."""
BACKLOG_SECONDS = 0.001
"""The pause if keys are still ready: just long enough for other writes to get the writer's lock."""
POLL_SECONDS = 5.0
WRITE_ERROR_BACKOFF_SECONDS = 1.0


class ReconcileLoop:
    """Reconciles the keys of built-in kinds one at a time, running as a `CommitHook` in the writer."""

    def __init__(
        self,
        store: Store,
        domain: Domain,
        environment: Environment,
        controllers: Mapping[str, Controller[Any, Any]],
        *,
        max_per_tx: int = MAX_RECONCILES_PER_TX,
        gather_seconds: float = 0.0,
        timer_slack_seconds: float = 0.0,
        started_at: float,
        is_logged: bool = True,
    ) -> None:
        """Each transaction runs a limited number of reconciles, after which the loop pauses for `gather_seconds`."""
        self._store = store
        self._domain = domain
        self._environment = environment
        self._controllers = controllers
        self._max_per_tx = max_per_tx
        self._gather_seconds = gather_seconds
        self._timer_slack_seconds = timer_slack_seconds
        self.epoch = ClockEpoch(environment, started_at)
        self._stored_changes = self._followed_changes = 0
        """How many clock changes the committed transactions have followed, and how many the open one has."""
        self._writer = RetryingWriter(store, environment)
        self._outcomes = Outcomes(environment, self._writer, is_logged=is_logged)
        self._trigger = domain.trigger
        self._next_due = -math.inf
        """The Unix time at which the next key becomes ready, or a time in the past if that is unknown."""
        self._paused_until = -math.inf
        """The monotonic time at which the current pause ends."""
        self._poll_at = -math.inf
        """The monotonic time of the next poll, which happens even if no key is known to be ready."""
        self._signal = environment.signal()
        self._stopping = False
        self._task: Task | None = None
        self.reconcile_count = 0
        self._in_bulk = False
        self._bulk_turn = BULK_EVERY
        """The reconcile count at which the bulk lane next takes priority."""

    def start(self) -> None:
        self._store.add_commit_hook(self, first=True)  # the worker pools claim what its reconciles make ready
        self._task = self._environment.spawn("passes", self._dispatch)

    def stop(self, timeout: float = 5.0) -> None:
        """Stop reconciling. Ready keys stay in the queue."""
        self._stopping = True
        self._writer.stop()
        self._signal.set()
        if self._task is not None:
            self._task.join(timeout)

    def applies(self, notifications: Sequence[object]) -> bool:
        """Return True if a key is ready or the trigger is due."""
        sooner = False
        for notification in notifications_of(notifications, KeyDue):
            if notification.at < self._next_due and queue.lane_of(notification.ref) == queue.MAIN:
                self._next_due, sooner = notification.at, True
        sooner = self._trigger.start_timer() or sooner
        due = not self._stopping and self._seconds_left() <= 0
        if sooner and not due:
            self._signal.set()
        return due

    def run(self, tx: Tx) -> float | None:
        """Reconcile ready keys, including any that they enqueue. Returns the time at which the next key is ready."""
        budget = TimeBudget(self._environment, self._store.writer.is_awaited)
        try:
            self._followed_changes = self._stored_changes
            if self._followed_changes != self.epoch.change_count:
                self._follow_clock(tx)
            self._trigger.run(tx, busy=self._in_bulk)
            remaining = self._max_per_tx
            while remaining > 0 and (count := self._run_next_batch(tx, min(remaining, CLAIM_BATCH_SIZE), budget)):
                remaining = 0 if budget.is_spent else remaining - count
                self._trigger.advance(tx)
            bulk = queue.next_due(tx, queue.BULK)
            self._in_bulk = bulk is not None and bulk <= tx.now
            self._trigger.run(tx, busy=self._in_bulk)
            self._trigger.start_timer()
            return earliest((queue.next_due(tx), bulk))
        except RetryTransaction:
            raise
        except BaseException as error:
            self._paused_until = budget.started_at + WRITE_ERROR_BACKOFF_SECONDS
            log.warning("cannot run reconciles", error=f"{type(error).__name__}: {error}")
            raise

    def _follow_clock(self, tx: Tx) -> None:
        """Store a clock change, in the same transaction as the first decision that depends on it."""
        self._followed_changes, change = self.epoch.change_count, self.epoch.change
        if change is not None:
            tx.now = self._environment.now()  # it may have been read before the change
            if change.seconds < -DOUBTFUL_SECONDS or self.epoch.undone_after < math.inf:
                retention.reschedule_after_clock_change(tx)
                self._domain.enqueue_expired(tx)
        self.epoch.sync(tx)

    def _run_next_batch(self, tx: Tx, limit: int, budget: TimeBudget) -> int:
        """Run a batch from the next lane. The bulk lane normally goes last, so that work in progress finishes first."""
        for lane in (queue.MAIN, queue.BULK) if self.reconcile_count < self._bulk_turn else (queue.BULK, queue.MAIN):
            if lane == queue.BULK:
                self._bulk_turn = self.reconcile_count + BULK_EVERY
            if count := self._run_batch(tx, lane, limit, budget):
                return count
        return 0

    def _run_batch(self, tx: Tx, lane: int, limit: int, budget: TimeBudget) -> int:
        """Reconcile a lane's ready keys until the budget is spent, and return how many were reconciled."""
        before, tx.now = self.reconcile_count, self._environment.now()
        for claim in queue.claim(tx, lane, limit, self._outcomes.backoff):
            self.reconcile_count += 1
            self._outcomes.run(claim, partial(self._reconcile, tx, claim), tx)
            tx.now = self._environment.now()
            budget.update()
            if budget.is_spent:
                break
        return self.reconcile_count - before

    def committed(self, next_due: float | None) -> None:
        """Let the dispatcher schedule the next transaction."""
        self._stored_changes = self._followed_changes
        self._next_due = math.inf if next_due is None else next_due
        now = self._environment.monotonic()
        backlog = self._next_due <= self._environment.now()
        if not backlog and self._timer_slack_seconds:
            self._next_due = max(self._next_due, self._environment.now() + self._timer_slack_seconds)
        pause = min(self._gather_seconds, BACKLOG_SECONDS) if backlog else self._gather_seconds
        self._paused_until, self._poll_at = now + pause, now + POLL_SECONDS
        self._signal.set()

    def _dispatch(self) -> None:
        while not self._stopping:
            self._signal.clear()
            remaining = self._seconds_left()
            if remaining > 0:
                self._signal.wait(remaining)
                continue
            with suppress(Failed):
                self._writer.write(_write_nothing, background=True)

    def _seconds_left(self) -> float:
        """Return the seconds until the loop needs a transaction. Zero or less means immediately."""
        now = self._environment.monotonic()
        due = self._next_due - self._environment.now()
        timer = min(self._trigger.due_at, self._poll_at)
        return max(min(due, timer - now), self._paused_until - now)

    def _reconcile(self, tx: Tx, claim: QueueClaim, fields: LogFields) -> str:
        """Reconcile one key and return the outcome.

        If every attempt fails for lack of capacity, a final decision reports the shortage.
        """
        controller = self._controllers.get(claim.ref.kind)
        excluded: dict[str, str] = {}
        attempts = self._domain.max_attempts
        for attempt in range(attempts + 1):
            out_of_attempts = attempt == attempts
            conflicts = attempts if out_of_attempts else 0
            resource, decision = self._decide(claim, controller, excluded, conflicts, tx, fields)
            if resource is None or decision is None:
                tx.attempt(partial(queue.settle, claim=claim))
                return "gone" if resource is None else "no controller"
            try:
                tx.attempt(partial(commit, claim=claim, resource=resource, decision=decision))
            except InsufficientCapacity as shortage:
                excluded[shortage.node] = shortage.reason
            else:
                if out_of_attempts or decision.requeue_after is None:
                    return "capacity conflict" if out_of_attempts else "settled"
                fields.update(_describe_wait(resource, decision))
                return "requeued"
        tx.attempt(partial(queue.requeue, claim=claim, delay=0.0))
        return "capacity conflict"

    def _decide(
        self,
        claim: QueueClaim,
        controller: Controller[Any, Any] | None,
        excluded: Mapping[str, str],
        conflicts: int,
        tx: Tx,
        fields: LogFields,
    ) -> tuple[ManagedResource[Any, Any] | None, Decision | None]:
        resource = resources.find(tx, claim.ref)
        if resource is not None:
            fields["generation"] = resource.generation
        if resource is None or controller is None:
            return resource, None
        paused = pausing.decide_paused(tx, resource)
        if paused is not None:
            return resource, paused
        stable_since = self.epoch.since()
        if self._followed_changes != self.epoch.change_count:
            self._follow_clock(tx)
        reader = self._domain.reader(tx, self._store.listening_since(stable_since))
        jump = reader.clock_jump = self.epoch.jump
        view = controller.observe(resource, reader)
        released = pausing.released(tx, resource)
        seed = self._environment.random().getrandbits(32)
        clock_set_at = None if self.epoch.change is None else self.epoch.change.at
        facts = Facts(
            reader.now,
            seed,
            dict(excluded),
            conflicts,
            self._domain.seen(),
            clock_set_at,
            jump,
            self.epoch.undone_after,
        )
        decision = controller.decide(resource, view, facts)
        return resource, replace(decision, enqueue=(*decision.enqueue, *released)) if released else decision


def _describe_wait(resource: ManagedResource[Any, Any], decision: Decision) -> LogFields:
    ready = conditions.find(resources.status_to_store(resource, decision.status).conditions, "Ready")
    return {"requeue_after": decision.requeue_after, "reason": "" if ready is None else ready.reason}


def _write_nothing(_tx: Tx) -> None:
    """An empty write, which gives the loop a transaction to run in."""
