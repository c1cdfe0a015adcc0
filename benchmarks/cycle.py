"""Measures reconcile cycles from enqueue to settle, compared with single commits and with DBOS."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.floor import describe_floor, floor_of
from benchmarks.peers import PeerLibrary, peer
from benchmarks.raw import raw_store, raw_writes
from benchmarks.results import BenchmarkResult, interleaved
from rmctl.controllers.manager import Manager
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.canonical_json import Document
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.pool import PoolStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Absent, Applied, Effect, EffectRecord
from rmctl.store import queue, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import ResourceWritten
from rmctl.store.store import Store, notifications_of

MAX_COMMITS_PER_KEY = 0.5
ROUNDS = 5
KEYS = 300
"""Cycles per round. Each cycle uses a different key."""
WORKERS = 32
DBOS_CYCLES = 200
DBOS_FLOOR = "114 to 428/s elsewhere"
DOCUMENT: Document = {"tiers": [{"name": "local", "kind": "local-servers", "scaleOut": "fixed"}]}


class OneEffect:
    """A controller that needs one effect, and is ready once it is applied."""

    kind = "pool"

    def observe(self, resource: Any, reader: Any) -> bool:
        return any(effect.state == "applied" for effect in reader.effects(resource.uid))

    def decide(self, resource: Any, view: bool, facts: Facts) -> Decision:
        status = PoolStatus(node_count=int(view), conditions=(condition("Ready", view, "HasCapacity"),))
        return Decision(status, effects=() if view else (Effect("Run", "run/1/1", "agents", {"x": 1}),))


class InstantDriver:
    provider = "agents"
    creates: frozenset[str] = frozenset()

    def observe(self, effect: EffectRecord, reader: Any) -> Absent:
        return Absent()

    def apply(self, effect: EffectRecord) -> Applied:
        return Applied("i")


class Cycles:
    """A manager that reconciles enqueued keys, with at most `flight` in flight."""

    def __init__(self, directory: Path, flight: int, keys: int) -> None:
        environment = Threads()
        self.store = Store.open(directory, environment, WATCHES)
        self.flight = flight
        self._manager = Manager(
            self.store,
            environment,
            {"pool": OneEffect()},
            [InstantDriver()],
            effect_workers=WORKERS,
        )
        for start in range(0, keys, 100):
            self.store.write(lambda tx, start=start: _create_pools(tx, start, min(start + 100, keys)))
        self._next = 0
        self._in_progress = 0
        self._done = environment.signal()
        self.store.subscribe(self._count_settled)
        self._manager.start()

    def run(self) -> int:
        end = self._next + KEYS
        while self._next < end or self._in_progress:
            free = min(self.flight - self._in_progress, end - self._next)
            if free > 0:
                names = range(self._next, self._next + free)
                self._next += free
                self._in_progress += free
                self.store.write(lambda tx, names=names: [queue.enqueue(tx, _ref(name)) for name in names])
            else:
                self._done.wait()
                self._done.clear()
        return KEYS

    def stop(self) -> None:
        self._manager.stop()
        self.store.close()

    def _count_settled(self, notifications: Any) -> None:
        settled = sum(
            notification.resource.status.node_count for notification in notifications_of(notifications, ResourceWritten)
        )
        if settled:
            self._in_progress -= settled
            self._done.set()


def measure() -> Iterator[BenchmarkResult]:
    for flight in (10, 100):
        yield _against_commits(flight)
    yield _against_floor()
    yield _against_dbos()


def _against_commits(flight: int) -> BenchmarkResult:
    with tempfile.TemporaryDirectory() as directory:
        raw = raw_store(Path(directory))
        cycles = Cycles(Path(directory) / "data", flight, KEYS * ROUNDS)
        before = cycles.store.writer.commits
        ceiling, rate = interleaved(ROUNDS, raw_writes(raw), cycles.run)
        commits = (cycles.store.writer.commits - before) / (KEYS * ROUNDS)
        cycles.stop()
        raw.close()
    text = f"{rate / ceiling:.2f} × ({rate:.0f} of {ceiling:.0f}/s), {commits:.2f} commits per key"
    goal = f"≤ {MAX_COMMITS_PER_KEY} commits per key"
    return BenchmarkResult(f"cycle: {flight} in flight", text, goal, commits <= MAX_COMMITS_PER_KEY)


def _against_floor() -> BenchmarkResult:
    with tempfile.TemporaryDirectory() as directory:
        cycles = Cycles(Path(directory), 100, KEYS * ROUNDS)
        floor = floor_of(cycles.store, cycles.run, KEYS, ROUNDS)
        cycles.stop()
    return describe_floor("cycle", floor)


def _against_dbos() -> BenchmarkResult:
    with tempfile.TemporaryDirectory() as directory, peer("dbos", Path(directory)) as dbos:
        cycles = Cycles(Path(directory) / "data", 100, KEYS * 3)
        if isinstance(dbos, PeerLibrary):
            theirs, ours = interleaved(3, lambda: dbos.work(DBOS_CYCLES), cycles.run)
            text = f"{ours / theirs:.1f} × DBOS {dbos.version} ({theirs:.0f}/s)"
        else:
            (ours,) = interleaved(3, cycles.run)
            theirs, text = None, f"{ours:.0f}/s; DBOS {DBOS_FLOOR}: {dbos}"
        cycles.stop()
    return BenchmarkResult("cycle: against DBOS", text, "≥ 10 ×", None if theirs is None else ours / theirs >= 10)


def _ref(number: int) -> Ref:
    return Ref("pool", f"p{number}")


def _create_pools(tx: Tx, first: int, end: int) -> None:
    for number in range(first, end):
        resources.create(tx, _ref(number), DOCUMENT)
        queue.remove(tx, _ref(number))
