"""Shares runners among custom kinds, so that a kind that hangs or never settles cannot block the others."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace

from rmctl.controllers.runtime.decision import Decision
from rmctl.resources.names import Ref
from rmctl.resources.records.event import Event
from rmctl.store import queue
from rmctl.store.db.transaction import Tx
from rmctl.store.queue import Backoff, Lease, QueueClaim, Skip, Skips

MAX_IMMEDIATE_REQUEUES = 200
"""After this many consecutive immediate requeues, a key's reconciles are delayed."""
IMMEDIATE_SECONDS = 0.1
LONG_SECONDS = 5.0
MAX_LATE_KEYS = 1000
MAX_WAKE_UPS = 200
"""After this many back-to-back reconciles that each change something, a reader polls until it settles."""
BACK_TO_BACK_SECONDS = 0.5
POLL_SECONDS = 5.0
MAX_TRACKED_READERS = 10_000
MAX_BATCH_SIZE = 32
BATCH_SECONDS = 0.1
"""A batch's time limit, at which its results are stored and its other keys are released. It is sized for half."""
MAX_PACED_KINDS = 1000


class RunnerQuota:
    """Decides which ready keys may be claimed next.

    No kind can occupy all runners. A reconcile that exceeds LONG_SECONDS moves to an overflow runner, so it no longer
    delays other kinds. There are as many overflow runners as workers. Keys whose last reconcile missed its deadline
    ("late" keys) may use at most half of the workers.

    Retries leave one of their kind's runners free. A change does not wait for its kind's long reconciles. A batch
    occupies one runner, so it counts as one reconcile.
    """

    def __init__(self, workers: int, backoff: Backoff, clock: Callable[[], float]) -> None:
        self._workers = workers
        self._max_per_kind = max(workers - 1, 1)
        self._max_retries_per_kind = max(self._max_per_kind - 1, 1)
        self._max_late = max(workers // 2, 1)
        self._backoff = backoff
        self._clock = clock
        self._running: dict[QueueClaim, float] = {}
        """The start time of each reconcile."""
        self._committing: set[QueueClaim] = set()
        self.has_freed = False
        """Whether a runner has become free since the last `claim`, which may have skipped keys for lack of one."""
        self._late: dict[Ref, None] = {}
        self._immediate_requeues: dict[Ref, int] = {}
        self._batch_sizes: dict[tuple[str, str], int] = {}
        """By kind and project. The default is 1."""

    def record_pace(self, ref: Ref, count: int, seconds: float) -> None:
        """Size a kind's next batches, given that a runner has finished `count` of its reconciles in this time."""
        if len(self._batch_sizes) >= MAX_PACED_KINDS:
            self._batch_sizes.clear()
        size = int(count * BATCH_SECONDS / 2 / max(seconds, 1e-6))
        self._batch_sizes[ref.kind, ref.project] = min(size, MAX_BATCH_SIZE)

    @contextmanager
    def track(self, claim: QueueClaim) -> Iterator[None]:
        self._running[claim] = self._clock()
        try:
            yield
        finally:
            self.free_runner(claim)
            self._committing.discard(claim)

    def free_runner(self, claim: QueueClaim) -> None:
        """Call this before storing a reconcile's outcome, so that the same transaction can claim the next key."""
        if self._running.pop(claim, None) is not None:
            self._committing.add(claim)
            self.has_freed = True

    def extra_claims(self) -> int:
        """Return the number of reconciles that do not count against `workers`."""
        return min(len(self.long_running()) + len(self._committing), self._workers)

    def long_running(self) -> tuple[Ref, ...]:
        threshold = self._clock() - LONG_SECONDS
        return tuple(claim.ref for claim, started_at in self._running.copy().items() if started_at <= threshold)

    def record_missed_deadline(self, ref: Ref) -> None:
        self._late[ref] = None
        if len(self._late) > MAX_LATE_KEYS:
            self._late.pop(next(iter(self._late)), None)

    def clear_missed_deadline(self, ref: Ref) -> None:
        self._late.pop(ref, None)

    def claim(
        self, tx: Tx, limit: int, waiting: Iterable[QueueClaim], lease: Lease, *, in_batches: bool = False
    ) -> list[QueueClaim]:
        """Claim up to `limit` keys or batches. `waiting` are earlier claims whose reconciles have not started yet."""
        self.has_freed = False
        active = self._active(waiting)
        claims: list[QueueClaim] = []
        while len(claims) < limit:
            claim = next(queue.claim(tx, queue.DEFINED, 1, self._backoff, lease=lease, skip=self._skip(active)), None)
            if claim is None:
                break
            if in_batches:
                size = self._batch_sizes.get((claim.ref.kind, claim.ref.project), 1)
                claim = queue.with_followers(tx, claim, size - 1, lease)
            claims.append(claim)
            active.append(claim)
        return claims

    def next_due(self, tx: Tx, waiting: Iterable[QueueClaim]) -> float | None:
        return queue.next_due(tx, queue.DEFINED, self._skip(self._active(waiting)))

    def slow_down(self, ref: Ref, decision: Decision) -> Decision:
        """Add a delay to the decision if its key has been requeued immediately too often in a row."""
        if decision.requeue_after is None or decision.requeue_after >= IMMEDIATE_SECONDS:
            self._immediate_requeues.pop(ref, None)
            return decision
        count = self._immediate_requeues[ref] = self._immediate_requeues.get(ref, 0) + 1
        excess = count - MAX_IMMEDIATE_REQUEUES
        if excess <= 0:
            return decision
        message = (
            f"{MAX_IMMEDIATE_REQUEUES} consecutive reconciles requeued immediately, so further reconciles are being "
            "delayed: check that reconcile eventually settles and that its effect keys are stable"
        )
        warning = (Event("ReconcileSpinning", message, "Warning"),) if excess == 1 else ()
        return replace(decision, requeue_after=self._backoff(excess), events=(*decision.events, *warning))

    def _active(self, waiting: Iterable[QueueClaim]) -> list[QueueClaim]:
        return [*self._running.copy(), *waiting]

    def _skip(self, active: list[QueueClaim]) -> Skips:
        """Return the kinds that have reached their quota in each lane, plus the late keys if theirs is used up."""
        refs = [claim.ref for claim in active]
        counts, long = _count_kinds(refs), _count_kinds(self.long_running())
        retries = _count_kinds(claim.ref for claim in active if claim.lane == queue.RETRY)
        full, full_for_changes = _reached(counts, self._max_per_kind), _reached(counts - long, self._max_per_kind)
        slow_count = sum(counts[kind] for kind in long)
        if slow_count >= self._workers:
            full |= set(long)
        if slow_count >= self._workers + self._workers // 2:
            full_for_changes |= set(long)
        late = tuple(self._late)
        skipped = late if len(set(late) & set(refs)) >= self._max_late else ()
        return {
            queue.CHANGED: Skip(full_for_changes),
            queue.DEFINED: Skip(full, skipped),
            queue.RETRY: Skip(full | _reached(retries, self._max_retries_per_kind), skipped),
        }


class WakeUps:
    """Counts each reader's back-to-back reconciles, to detect resources that keep triggering each other."""

    def __init__(self) -> None:
        self._streaks: dict[Ref, tuple[int, float]] = {}
        """Each streak's length, and when its last reconcile ended."""

    def count(self, ref: Ref, started_at: float) -> int:
        """Return the position in its streak of the reconcile that started at this time."""
        length, ended_at = self._streaks.get(ref, (0, started_at))
        delay = POLL_SECONDS if length > MAX_WAKE_UPS else 0.0
        return length + 1 if started_at - ended_at <= delay + BACK_TO_BACK_SECONDS else 1

    def record(self, ref: Ref, length: int, ended_at: float) -> None:
        if len(self._streaks) >= MAX_TRACKED_READERS:  # nothing else removes the deleted ones
            self._streaks.clear()
        if length:
            self._streaks[ref] = length, ended_at
        else:
            self._streaks.pop(ref, None)


def poll_instead(decision: Decision, wake_ups: int) -> Decision:
    """Give a timer to a reader whose subscriptions are suspended."""
    message = (
        f"{MAX_WAKE_UPS} back-to-back reconciles each made a change, so what they read is being polled every "
        f"{POLL_SECONDS:g} s: check that resources which read each other eventually settle"
    )
    warning = (Event("ReconcileSpinning", message, "Warning"),) if wake_ups == MAX_WAKE_UPS + 1 else ()
    return replace(decision, events=(*decision.events, *warning)).requeued_within(POLL_SECONDS)


def _count_kinds(refs: Iterable[Ref]) -> Counter[str]:
    return Counter(ref.kind for ref in refs)


def _reached(counts: Counter[str], limit: int) -> set[str]:
    return {kind for kind, count in counts.items() if count >= limit}
