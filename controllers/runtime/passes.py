"""Runs the controllers: each pass observes one resource, decides, and stores the decision."""

# How a pass runs
#
# 1. A write makes keys due: a client applies a bundle, an agent reports an instance. Before the writer commits it, it
#    calls `run`, which takes the due keys one after the other.
# 2. The controller of the key observes the state of the open transaction, with everything that the passes before it
#    have stored, and decides.
# 3. `commit` stores the decision as a part of the same transaction. If it is refused, nothing of it is stored, and the
#    key is retried after a backoff. A pass for which the ledger lacks capacity decides again without that node.
# 4. The decision may make other keys due: those of a new job, or of the bundle that owns it. They follow at once.
# 5. After COMMIT the effects on record are carried out.
#
# A transaction ends after some passes. The dispatcher begins the next one, also for keys that become due later. While
# there is much to do, passes wait a moment after each batch: the changes of many writes then need one pass.
# The bundles of a large apply enter step 1 in waves, whenever no other key is due.

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import structlog

from rmctl.controllers.runtime import pausing
from rmctl.controllers.runtime.clock_changes import ClockEpoch
from rmctl.controllers.runtime.commit import commit
from rmctl.controllers.runtime.controller import Controller, Domain
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.runtime.outcomes import Outcomes
from rmctl.controllers.runtime.retry import RetryingWriter
from rmctl.resources import conditions
from rmctl.resources.resource import Resource
from rmctl.store import queue, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment, Task
from rmctl.store.errors import Failed, InsufficientCapacity, RunAgain
from rmctl.store.notifications import KeyDue
from rmctl.store.queue import Claim
from rmctl.store.store import Store, notes_of

log = structlog.get_logger("rmctl.pass")
TOGETHER = 256
"""At most so many passes share a transaction."""
IN_A_ROW = 32
"""So many due keys are looked up at once."""
BULK_EVERY = 512
"""A large apply waits for so many other passes at most."""
SLOW_SECONDS = 0.05
"""After this long a transaction ends, so that other writes do not wait."""
GATHER_SECONDS = 0.01
"""For this long after a batch of passes a server gathers the work of the next one."""
BACKLOG_SECONDS = 0.001
"""The same if the batch has left keys due: just long enough for others to get the lock of the writer."""
POLL_SECONDS = 5.0
REST_SECONDS = 1.0
"""How long no pass runs after the database has refused to store one."""


class Passes:
    """Reconciles every due key with the controller of its kind, as a `CommitHook` of the writer.

    The manager starts and stops it. Passes run one after the other, and each stores everything that it decided or
    nothing.
    """

    def __init__(
        self,
        store: Store,
        domain: Domain,
        environment: Environment,
        controllers: Mapping[str, Controller[Any, Any]],
        *,
        together: int = TOGETHER,
        gather_seconds: float = 0.0,
        started_at: float,
    ) -> None:
        """For `gather_seconds` after a batch of passes, transactions run none: their keys are reconciled together."""
        self._store = store
        self._domain = domain
        self._environment = environment
        self._controllers = controllers
        self._together = together
        self._started_at = started_at
        self._gather_seconds = gather_seconds
        self.epoch = ClockEpoch(environment, started_at)
        self._patience = RetryingWriter(store, environment)
        self._outcomes = Outcomes(store, environment, self._patience)
        self._trigger = domain.trigger
        self._next_due = -math.inf
        """When the next key is due, in unix seconds; the past if that is unknown."""
        self._rests_until = -math.inf
        """No pass runs until then, by the monotonic clock."""
        self._poll_at = -math.inf
        """When the queue is read again in any case, by the monotonic clock."""
        self._signal = environment.signal()
        self._stopping = False
        self._task: Task | None = None
        self.ran = 0
        self._in_bulk = False
        self._bulk_turn = BULK_EVERY
        """The number of passes at which a large apply goes on in any case."""

    def start(self) -> None:
        self._store.add_commit_hook(self)
        self._task = self._environment.spawn("passes", self._dispatch)

    def stop(self, timeout: float = 5.0) -> None:
        """Run no more passes. Keys that are due stay so."""
        self._stopping = True
        self._patience.stop()
        self._signal.set()
        if self._task is not None:
            self._task.join(timeout)

    def applies(self, notes: Sequence[object]) -> bool:
        """Whether a key is due, or waits for something that has changed."""
        sooner = False
        for note in notes_of(notes, KeyDue):
            if note.at < self._next_due and queue.lane_of(note.ref) == queue.HERE:
                self._next_due, sooner = note.at, True
        sooner = self._trigger.start_timer() or sooner
        due = not self._stopping and self._seconds_left() <= 0
        if sooner and not due:
            self._signal.set()
        return due

    def run(self, tx: Tx) -> float | None:
        """Run the passes that are due, and those that they make due, up to the limits of a transaction.

        Returns when the next key is due.
        """
        began = self._environment.monotonic()
        try:
            self._trigger.run(tx, busy=self._in_bulk)
            left = self._together
            while left > 0 and (keys := self._due_keys(tx, left)):
                left -= len(keys)
                for due in keys:
                    tx.now = self._environment.now()
                    claim = queue.take(tx, due, token=self._name_pass, backoff=self._outcomes.backoff)
                    if claim is not None:
                        self._run(tx, claim)
                    if self._environment.monotonic() - began > SLOW_SECONDS:
                        left = 0
                        break
                self._trigger.advance(tx)
            bulk = queue.next_due(tx, queue.BULK)
            self._in_bulk = bulk is not None and bulk <= tx.now
            self._trigger.run(tx, busy=self._in_bulk)
            self._trigger.start_timer()
            return min((at for at in (queue.next_due(tx), bulk) if at is not None), default=None)
        except RunAgain:
            raise
        except BaseException as error:
            self._rests_until = began + REST_SECONDS
            log.warning("no pass can run", error=f"{type(error).__name__}: {error}")
            raise

    def _name_pass(self) -> str:
        """The token of a claim without a lease only names its pass in the log: it needs no secret from the kernel."""
        return f"{self._started_at}/{self.ran}"

    def _due_keys(self, tx: Tx, left: int) -> list[queue.Due]:
        """The next keys. Few at a time, since an urgent one may become due meanwhile.

        The bundles of a large apply begin when nothing else is due, so that work under way is finished first.
        """
        tx.now, limit = self._environment.now(), min(left, IN_A_ROW)
        keys = queue.due_keys(tx, limit)
        if keys and self.ran < self._bulk_turn:
            return keys
        self._bulk_turn = self.ran + BULK_EVERY
        return queue.due_in_bulk(tx, limit) or keys

    def committed(self, next_due: float | None) -> None:
        """Let the dispatcher look again when to begin the next transaction."""
        self._next_due = math.inf if next_due is None else next_due
        now = self._environment.monotonic()
        backlog = self._next_due <= self._environment.now()
        rest = min(self._gather_seconds, BACKLOG_SECONDS) if backlog else self._gather_seconds
        self._rests_until, self._poll_at = now + rest, now + POLL_SECONDS
        self._signal.set()

    def _dispatch(self) -> None:
        while not self._stopping:
            self._signal.clear()
            left = self._seconds_left()
            if left > 0:
                self._signal.wait(left)
                continue
            with suppress(Failed):
                self._patience.write(_write_nothing)

    def _seconds_left(self) -> float:
        """Until the next pass is due. Zero or less if one is."""
        now = self._environment.monotonic()
        due = self._next_due - self._environment.now()
        timer = min(self._trigger.due_at, self._poll_at)
        return max(min(due, timer - now), self._rests_until - now)

    def _run(self, tx: Tx, claim: Claim) -> None:
        self.ran += 1
        about: dict[str, Any] = {}
        self._outcomes.run_here(tx, claim, partial(self._reconcile, tx, claim, about), about)

    def _reconcile(self, tx: Tx, claim: Claim, about: dict[str, Any]) -> str:
        """One pass; returns its outcome. `about` collects fields for the log.

        After the last attempt for which a node lacked capacity, one more decision only reports that, and the key is due
        again at once.
        """
        controller = self._controllers.get(claim.ref.kind)
        excluded: dict[str, str] = {}
        attempts = self._domain.max_attempts
        for attempt in range(attempts + 1):
            out_of_attempts = attempt == attempts
            conflicts = attempts if out_of_attempts else 0
            resource, decision = self._decide(claim, controller, excluded, conflicts, tx, about)
            if resource is None or decision is None:
                tx.attempt(partial(queue.settle, claim=claim))
                return "gone" if resource is None else "no controller"
            try:
                tx.attempt(partial(commit, claim=claim, resource=resource, decision=decision))
            except InsufficientCapacity as short:
                excluded[short.node] = short.reason
            else:
                if out_of_attempts or decision.requeue_after is None:
                    return "lost races" if out_of_attempts else "settled"
                about.update(_describe_wait(resource, decision))
                return "requeued"
        tx.attempt(partial(queue.requeue, claim=claim, delay=0.0))
        return "lost races"

    def _decide(
        self,
        claim: Claim,
        controller: Controller[Any, Any] | None,
        excluded: Mapping[str, str],
        conflicts: int,
        tx: Tx,
        about: dict[str, Any],
    ) -> tuple[Resource[Any, Any] | None, Decision | None]:
        resource = resources.find(tx, claim.ref)
        if resource is not None:
            about["generation"] = resource.generation
        if resource is None or controller is None:
            return resource, None
        paused = pausing.decide_paused(tx, resource)
        if paused is not None:
            return resource, paused
        reader = self._domain.reader(tx, self._store.heard_since(self.epoch.since()))
        view = controller.observe(resource, reader)
        released = pausing.released(tx, resource)
        seed = self._environment.random().getrandbits(32)
        seen = self._domain.seen() if controller.places else {}
        clock_set_at = None if self.epoch.change is None else self.epoch.change.at
        facts = Facts(tx.now, seed, dict(excluded), conflicts, seen, clock_set_at)
        decision = controller.decide(resource, view, facts)
        return resource, replace(decision, wake=(*decision.wake, *released)) if released else decision


def _describe_wait(resource: Resource[Any, Any], decision: Decision) -> dict[str, Any]:
    ready = conditions.find(resources.status_to_store(resource, decision.status).conditions, "Ready")
    return {"requeue_after": decision.requeue_after, "reason": "" if ready is None else ready.reason}


def _write_nothing(_tx: Tx) -> None:
    """A transaction that only gives the passes the chance to run."""
