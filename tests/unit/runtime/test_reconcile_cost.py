"""Commits and SQL statements per reconcile cycle, under a fixed interleaving."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from benchmarks.cycle import InstantDriver, OneEffect
from rmctl.controllers.fleet.domain import FleetDomain
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.effect_workers import EffectWorkers
from rmctl.controllers.runtime.reconcile_loop import ReconcileLoop
from rmctl.resources.names import Ref
from rmctl.store import effects, queue, resources
from rmctl.store.store import Store
from tests.support.builders import a_pool
from tests.support.fake_environment import FrozenClock

KEYS = [Ref("pool", f"p{number}") for number in range(10)]


class WriterOnlyClock(FrozenClock):
    """A frozen clock that spawns only the writer thread. The test runs the other tasks' work in a fixed order."""

    def spawn(self, name: str, target: Callable[[], None]) -> Any:
        return super().spawn(name, target) if name == "writer" else None


class Cycle:
    """Ten settled keys and an idle runtime."""

    def __init__(self, directory: Path) -> None:
        clock = WriterOnlyClock()
        self.store = Store.open(directory, clock, WATCHES)
        self.store.write(lambda tx: [resources.create(tx, key, a_pool()) for key in KEYS])
        self.store.write(lambda tx: [queue.remove(tx, key) for key in KEYS])
        fleet = Fleet(self.store)
        fleet.hydrate()
        self._loop = ReconcileLoop(
            self.store, FleetDomain(fleet, clock), clock, {"pool": OneEffect()}, started_at=1000.0
        )
        self._workers = EffectWorkers(
            self.store, FleetDomain(fleet, clock), clock, InstantDriver(), workers=16, started_at=1000.0
        )
        self._loop.start()
        self._workers.start()

    def run(self) -> None:
        """Enqueues and reconciles all keys, applies their effects, then stores the results and reconciles again."""
        self.store.write(lambda tx: [queue.enqueue(tx, key) for key in KEYS])
        self._workers._work()
        self._workers._store_all(self._workers._drain_results())


@pytest.fixture
def cycle(tmp_path: Path) -> Iterator[Cycle]:
    cycle = Cycle(tmp_path)
    yield cycle
    cycle.store.close()


def test_ten_keys_are_reconciled_in_two_commits(cycle: Cycle) -> None:
    """Claiming a key or an effect needs no separate commit."""
    before = cycle.store.writer.commits
    cycle.run()
    with cycle.store.read() as tx:
        node_counts = [pool.status.node_count for pool in resources.list_all(tx, "pool")]
        depth, states = queue.depth(tx), {effect.state for effect in effects.list_all(tx)}
    assert (cycle.store.writer.commits - before, node_counts, depth, states) == (2, [1] * 10, 0, {"applied"})


def test_a_key_costs_few_statements(cycle: Cycle) -> None:
    """Four updates, and one deletion per reconcile. New rows share inserts, and no savepoint is needed."""
    statements: list[str] = []
    cycle.store.writer._connection.driver.set_trace_callback(statements.append)
    cycle.run()
    cycle.store.writer._connection.driver.set_trace_callback(None)
    kinds = Counter(statement.split()[0] for statement in statements)
    assert kinds == {"INSERT": 27, "UPDATE": 40, "DELETE": 20, "SELECT": 16, "BEGIN": 2, "COMMIT": 2}
