"""A pool of workers whose work is claimed in the transaction that makes it ready."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import structlog

from rmctl.controllers.runtime.retry import RetryingWriter
from rmctl.store.db.transaction import Tx, translate_error
from rmctl.store.environment import Environment
from rmctl.store.errors import Failed, TransactionLost
from rmctl.store.store import Store

log = structlog.get_logger("rmctl.workers")
C = TypeVar("C")
POLL_SECONDS = 5.0
"""The dispatcher's polling interval, which applies even if no transaction reported ready work."""


@dataclass(frozen=True)
class ClaimSource(Generic[C]):
    """The queue that a pool takes its claims from."""

    claim: Callable[[Tx, int], Sequence[C]]
    """Claims at most the given number of ready items."""
    next_due: Callable[[Tx], float | None]
    soonest: Callable[[Sequence[object]], float | None]
    """Returns the earliest ready time in a transaction's notifications."""
    is_unblocked: Callable[[], bool] = lambda: False
    """Returns True if `claim` may now accept ready items that it has skipped."""


class WorkerPool(Generic[C]):
    """Runs `work` on several workers while there are claims. `work` calls `pop` until it returns nothing.

    The pool is a `CommitHook`, so items are claimed in the transaction that made them ready, which saves a commit. A
    dispatcher polls for items that become ready later. A worker that leaves claims in the queue wakes the next worker.
    """

    def __init__(
        self,
        store: Store,
        environment: Environment,
        name: str,
        source: ClaimSource[C],
        work: Callable[[], None],
        *,
        workers: int,
        max_claims: int,
        extra_claims: Callable[[], int] = lambda: 0,
    ) -> None:
        """The pool holds at most `max_claims` claims, plus the number that `extra_claims` returns."""
        self._store = store
        self.writer = RetryingWriter(store, environment)
        self._environment = environment
        self._name = name
        self._source = source
        self._work = work
        self._max_claims = max_claims
        self._extra_claims = extra_claims
        self._ready: deque[C] = deque()
        self._idle: deque[int] = deque(range(workers))
        self._busy: set[int] = set()
        self._wake_signals = [environment.signal() for _ in range(workers)]
        self._worker_waking = False
        """True while a woken worker has not started yet. No other worker is woken until it does."""
        self._more_due = False
        """True if the store may hold ready items that have not been claimed."""
        self._next_due_at = -math.inf
        """The Unix time at which the next item becomes ready, as last seen by the dispatcher."""
        self._polling = False
        """True during the dispatcher's own transaction, which also reads the next ready time."""
        self._dispatcher_signal = environment.signal()
        self._tasks: list[Any] = []
        self.stopping = False

    @property
    def free_slots(self) -> int:
        """The number of additional claims that the pool can take."""
        return self._max_claims + self._extra_claims() - len(self._ready) - len(self._busy)

    @property
    def ready(self) -> Sequence[C]:
        """The claims that no worker has started yet."""
        return tuple(self._ready.copy())

    def start(self) -> None:
        self._store.add_commit_hook(self)
        self._tasks = [
            self._environment.spawn(f"{self._name}-{number}", lambda number=number: self._serve(number))  # type: ignore[misc]
            for number in range(len(self._wake_signals))
        ]
        self._tasks.append(self._environment.spawn(f"{self._name}-dispatcher", self._dispatch))

    def stop(self, timeout: float) -> tuple[C, ...]:
        """Stop claiming, wait up to `timeout` seconds for each worker, and return the unprocessed claims."""
        self.stopping = True
        self.writer.stop()
        self._dispatcher_signal.set()
        for signal in self._wake_signals:
            signal.set()
        for task in self._tasks:
            task.join(timeout)
        return tuple(self._ready)

    def _serve(self, number: int) -> None:
        signal = self._wake_signals[number]
        while True:
            signal.wait()
            signal.clear()
            self._worker_waking = False
            self._busy.add(number)
            try:
                self._work()
            finally:
                self._busy.discard(number)
                self._idle.append(number)
            if self.stopping:
                return
            if self._ready:
                self.wake()
            elif self._more_due:
                self._dispatcher_signal.set()

    def pop(self, limit: int) -> list[C]:
        """Return the next claims for the calling worker. Empty if there are none or the pool is stopping."""
        claims: list[C] = []
        with suppress(IndexError):
            while len(claims) < limit and not self.stopping:
                claims.append(self._ready.popleft())
        if self._ready:
            self.wake()
        return claims

    def wake(self) -> None:
        """Wake one idle worker if there are claims, unless a worker is already waking."""
        if self._ready and not self._worker_waking:
            try:
                number = self._idle.popleft()
            except IndexError:
                return
            self._worker_waking = True
            self._wake_signals[number].set()

    def _dispatch(self) -> None:
        while not self.stopping:
            self._more_due = self._polling = True
            with suppress(Failed):
                self.writer.write(_write_nothing, background=True)
            self._polling = False
            self._wait_until_due()

    def _wait_until_due(self) -> None:
        until = self._environment.monotonic() + POLL_SECONDS
        while not self.stopping:
            remaining = until - self._environment.monotonic()
            if self.free_slots > 0:
                remaining = 0.0 if self._more_due else min(remaining, self._next_due_at - self._environment.now())
            if remaining <= 0:
                return
            self._dispatcher_signal.wait(remaining)
            self._dispatcher_signal.clear()

    def applies(self, notifications: Sequence[object]) -> bool:
        """Return True if the transaction with these notifications should claim items for this pool."""
        at = self._source.soonest(notifications)
        if at is not None:
            if at <= self._environment.now():
                self._more_due = True
            elif at < self._next_due_at:
                self._next_due_at = at
                self._dispatcher_signal.set()
        if self._source.is_unblocked():
            self._more_due = True
        return self._more_due and self.free_slots > 0 and not self.stopping

    def run(self, tx: Tx) -> tuple[Sequence[C], bool, float | None]:
        """Claim ready items. Returns the claims, whether more may be ready, and the next ready time.

        Workers may have taken the last free slot since `applies` was called.
        """
        limit = self.free_slots
        try:
            claims = self._source.claim(tx, limit) if limit > 0 else ()
            return claims, len(claims) >= limit, self._source.next_due(tx) if self._polling else None
        except TransactionLost:
            raise
        except Exception as error:
            if isinstance(failed := translate_error(error), Failed):
                log.warning("failed to claim work", worker_pool=self._name, error=str(failed))
            else:
                log.exception("failed to claim work", worker_pool=self._name)
            raise

    def committed(self, result: tuple[Sequence[C], bool, float | None]) -> None:
        """Hand the claims to the workers, now that they are committed."""
        claims, self._more_due, next_due = result
        if self._polling:
            self._next_due_at = math.inf if next_due is None else next_due
        self._ready.extend(claims)
        self.wake()


def _write_nothing(_tx: Tx) -> None:
    """An empty write, which gives the pool a transaction to claim in."""
