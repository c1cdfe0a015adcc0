"""The rate of the work queue, compared with huey, and with a long backlog."""

from __future__ import annotations

import itertools
import tempfile
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

from benchmarks.figures import Figure, interleaved
from benchmarks.floor import describe_floor, floor_of
from benchmarks.peers import Peer, peer
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.names import Ref
from rmctl.store import queue
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import KeyDue
from rmctl.store.store import Store, notes_of

ROUNDS = 5
CALLERS = ((1, 200, 0.6), (8, 100, 4.0), (64, 40, 12.0))
"""Number of callers, items of each caller in a round, and the goal."""
BACKLOG = 100_000
SHORT = 1_000
FILL = 5_000


class Items:
    """The work queue of a store. Each item takes two durable writes: one to enqueue it, one to settle it.

    Like the keys of custom kinds in a server, items are leased by a commit hook in a transaction that enqueues some.
    """

    def __init__(self, folder: Path, backlog: int = 0) -> None:
        self._environment = Threads()
        self.store = Store.open(folder, self._environment, WATCHES)
        self._names = itertools.count()
        self._claims: deque[queue.Claim] = deque()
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

    def applies(self, notes: Sequence[object]) -> bool:
        self._put = sum(1 for _ in notes_of(notes, KeyDue))
        return self._put > 0

    def run(self, tx: Tx) -> tuple[queue.Claim, ...]:
        return tuple(queue.claim(tx, queue.DEFINED, self._put, float, lease=queue.Lease(self._environment.token)))

    def committed(self, result: tuple[queue.Claim, ...]) -> None:
        self._claims.extend(result)

    def _process(self, items: int) -> None:
        for _ in range(items):
            self.store.write(partial(queue.enqueue, ref=self._key()))
            self.store.write(partial(queue.settle, claim=self._claims.popleft()))

    def _key(self) -> Ref:
        return Ref("item", f"item-{next(self._names)}", "default")


def measure() -> Iterator[Figure]:
    with tempfile.TemporaryDirectory() as folder, peer("huey", Path(folder)) as huey:
        items = Items(Path(folder) / "data")
        for callers, each, share in CALLERS:
            yield _against(huey, items, callers, each, share)
        callers, each, _ = CALLERS[-1]
        yield describe_floor("queue", floor_of(items.store, partial(items.work, callers, each), callers * each, ROUNDS))
        items.store.close()
    yield _against_backlog()


def _against(huey: Peer | str, items: Items, callers: int, each: int, share: float) -> Figure:
    name, goal = f"queue: {callers} caller{'s' * (callers > 1)}", f"≥ {share} × huey"
    if isinstance(huey, str):
        (ours,) = interleaved(ROUNDS, lambda: items.work(callers, each))
        return Figure(name, f"{ours:.0f}/s; no huey: {huey}", goal, None)
    theirs, ours = interleaved(ROUNDS, lambda: huey.work(callers, each), lambda: items.work(callers, each))
    return Figure(name, f"{ours / theirs:.2f} × huey {huey.version} ({theirs:.0f}/s)", goal, ours >= share * theirs)


def _against_backlog() -> Figure:
    """The rate of eight callers with a long backlog, compared with a short one."""
    with tempfile.TemporaryDirectory() as folder:
        short, long = Items(Path(folder) / "short", SHORT), Items(Path(folder) / "long", BACKLOG)
        sides: list[Callable[[], int]] = [partial(side.work, 8, 40) for side in (short, long)]
        few, many = interleaved(ROUNDS, *sides)
        short.store.close()
        long.store.close()
    text = f"{many / few:.2f} × at {BACKLOG:,} ready ({many:.0f} of {few:.0f}/s)"
    return Figure("queue: backlog", text, f"≥ 0.8 × the rate at {SHORT:,}", many >= 0.8 * few)
