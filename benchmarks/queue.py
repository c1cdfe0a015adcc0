"""Measures work queue throughput, compared with huey and under a long backlog."""

from __future__ import annotations

import itertools
import tempfile
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

from benchmarks.floor import describe_floor, floor_of
from benchmarks.peers import PeerLibrary, peer
from benchmarks.results import BenchmarkResult, interleaved
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.names import Ref
from rmctl.store import queue
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import KeyDue
from rmctl.store.store import Store, notifications_of

ROUNDS = 5
CALLERS = ((1, 200, 0.6), (8, 100, 1.0), (64, 40, 1.0))
"""(callers, items per caller per round, goal)."""
BACKLOG = 100_000
SHORT = 1_000
FILL = 5_000


class Items:
    """The work queue of a store. Each item takes two durable writes: one to enqueue it, one to settle it.

    A commit hook leases items in each transaction that enqueues some, as the server does for custom kinds.
    """

    def __init__(self, directory: Path, backlog: int = 0) -> None:
        self._environment = Threads()
        self.store = Store.open(directory, self._environment, WATCHES)
        self._names = itertools.count()
        self._claims: deque[queue.QueueClaim] = deque()
        for _ in range(0, backlog, FILL):
            self.store.write(lambda tx: [queue.enqueue(tx, self._key()) for _ in range(min(FILL, backlog))])
        self._put = 0
        self.store.add_commit_hook(self)

    def work(self, callers: int, items: int) -> int:
        threads = [threading.Thread(target=self._process, args=(items,)) for _ in range(callers)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        return callers * items

    def applies(self, notifications: Sequence[object]) -> bool:
        self._put = sum(1 for _ in notifications_of(notifications, KeyDue))
        return self._put > 0

    def run(self, tx: Tx) -> tuple[queue.QueueClaim, ...]:
        return tuple(queue.claim(tx, queue.DEFINED, self._put, float, lease=queue.Lease(self._environment.token)))

    def committed(self, result: tuple[queue.QueueClaim, ...]) -> None:
        self._claims.extend(result)

    def _process(self, items: int) -> None:
        for _ in range(items):
            self.store.write(partial(queue.enqueue, ref=self._key()))
            self.store.write(partial(queue.settle, claim=self._claims.popleft()))

    def _key(self) -> Ref:
        return Ref("item", f"item-{next(self._names)}", "default")


def measure() -> Iterator[BenchmarkResult]:
    with tempfile.TemporaryDirectory() as directory, peer("huey", Path(directory)) as huey:
        items = Items(Path(directory) / "data")
        for callers, per_caller, min_ratio in CALLERS:
            yield _against(huey, items, callers, per_caller, min_ratio)
        callers, per_caller, _ = CALLERS[-1]
        yield describe_floor(
            "queue", floor_of(items.store, partial(items.work, callers, per_caller), callers * per_caller, ROUNDS)
        )
        items.store.close()
    yield _against_backlog()


def _against(huey: PeerLibrary | str, items: Items, callers: int, per_caller: int, min_ratio: float) -> BenchmarkResult:
    name, goal = f"queue: {callers} caller{'s' if callers > 1 else ''}", f"≥ {min_ratio} × huey"
    if isinstance(huey, str):
        (ours,) = interleaved(ROUNDS, lambda: items.work(callers, per_caller))
        return BenchmarkResult(name, f"{ours:.0f}/s; no huey: {huey}", goal, None)
    theirs, ours = interleaved(ROUNDS, lambda: huey.work(callers, per_caller), lambda: items.work(callers, per_caller))
    return BenchmarkResult(
        name, f"{ours / theirs:.2f} × huey {huey.version} ({theirs:.0f}/s)", goal, ours >= min_ratio * theirs
    )


def _against_backlog() -> BenchmarkResult:
    """Compare the throughput of eight callers under a long backlog and a short one."""
    with tempfile.TemporaryDirectory() as directory:
        short, long = Items(Path(directory) / "short", SHORT), Items(Path(directory) / "long", BACKLOG)
        sides: list[Callable[[], int]] = [partial(side.work, 8, 40) for side in (short, long)]
        few, many = interleaved(ROUNDS, *sides)
        short.store.close()
        long.store.close()
    text = f"{many / few:.2f} × at {BACKLOG:,} ready ({many:.0f} of {few:.0f}/s)"
    return BenchmarkResult("queue: backlog", text, f"≥ 0.8 × the rate at {SHORT:,}", many >= 0.8 * few)
