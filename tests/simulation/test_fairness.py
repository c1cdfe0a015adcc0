"""Work queue fairness on the virtual clock, with hot keys, idle keys and keys that always fail."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from statistics import median
from typing import Any

import pytest

from rmctl.controllers.fleet.domain import FleetDomain
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.runtime.reconcile_loop import ReconcileLoop
from rmctl.controllers.runtime.retry import CAP_SECONDS
from rmctl.resources import conditions
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.pool import Pool, PoolStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.event import LIFECYCLE_EVENTS
from rmctl.store import events, queue, resources
from rmctl.store.store import Store
from tests.simulation.model.environment import Simulated
from tests.simulation.model.scheduler import Scheduler, SimTask
from tests.support.builders import a_pool

pytestmark = pytest.mark.slow

READY = PoolStatus(conditions=(condition("Ready", True, "HasCapacity", "is well"),))
RECONCILE_SECONDS = 0.05
LIMIT = 2_000_000


class PunctualScheduler(Scheduler):
    """Reconciles consume virtual time here, so overdue sleepers are woken first."""

    def _next(self) -> SimTask | None:
        while self._sleeping and self._sleeping[0][0] <= self.monotonic:
            self._advance()
        return super()._next()


@dataclass
class RecordingController:
    """A controller whose reconciles take `seconds`. `scripts` overrides the decision per resource name."""

    scheduler: Scheduler
    kind = "pool"
    seconds: float = RECONCILE_SECONDS
    scripts: dict[str, Callable[[], Decision]] = field(default_factory=dict)
    reconciled_at: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))

    def observe(self, resource: Pool, reader: Any) -> None:
        return None

    def decide(self, resource: Pool, view: None, facts: Facts) -> Decision:
        self.reconciled_at[resource.name].append(facts.now)
        self.scheduler.monotonic += self.seconds
        return self.scripts.get(resource.name, lambda: Decision(READY))()


class Bench:
    """An in-memory store and its reconcile loop, running alongside the test's tasks."""

    def __init__(self, seed: int, *, seconds: float) -> None:
        self.scheduler = PunctualScheduler(seed, drift=0.0)
        self.environment = Simulated(self.scheduler, "server")
        self.store = Store.in_memory(self.environment, WATCHES)
        self.controller = RecordingController(self.scheduler, seconds=seconds)
        self.errors: list[BaseException] = []

    def write(self, fn: Callable[[Any], Any]) -> None:
        self.store.write(fn)

    def serve(self) -> None:
        fleet = Fleet(self.store)
        fleet.hydrate()
        started = self.scheduler.now
        ReconcileLoop(
            self.store,
            FleetDomain(fleet, self.environment),
            self.environment,
            {"pool": self.controller},
            started_at=started,
        ).start()

    def run(self, script: Callable[[], None]) -> None:
        """Run the script as a task until it returns."""
        task = self.scheduler.spawn("script", script, self.environment)
        self.scheduler.run(lambda: task.done.is_set(), limit=LIMIT)
        assert task.error is None


def names(kind: str, number: int) -> Iterator[str]:
    return (f"{kind}-{index}" for index in range(number))


@pytest.mark.req("S1")
def test_hot_keys_do_not_starve_idle_keys() -> None:
    """The server starts with 500 idle and 20 busy keys, all ready. Each reconcile takes 50 ms."""
    bench = Bench(1, seconds=RECONCILE_SECONDS)
    idle, busy = list(names("idle", 500)), list(names("busy", 20))
    ages: list[tuple[float, float]] = []

    def look(tx: Any) -> None:
        oldest = queue.oldest_due(tx)
        ages.append((bench.scheduler.monotonic, 0.0 if oldest is None else tx.now - oldest))

    def keep_busy() -> None:
        while True:
            bench.write(lambda tx: [queue.enqueue(tx, Ref("pool", name)) for name in busy])
            bench.scheduler.sleep(0.1)

    def story() -> None:
        for name in (*idle, *busy):  # one by one, since a large apply yields to all other keys
            bench.write(partial(resources.create, ref=Ref("pool", name), document=a_pool()))
        bench.serve()
        bench.scheduler.spawn("owners", keep_busy, bench.environment)
        for _ in range(80):
            bench.scheduler.sleep(1.0)
            bench.write(look)

    bench.run(story)
    began = bench.controller.reconciled_at[idle[0]][0]
    assert all(len(bench.controller.reconciled_at[name]) == 1 for name in idle)
    assert max(bench.controller.reconciled_at[name][0] for name in idle) - began < 60
    gaps = [
        after - before
        for name in busy
        for before, after in zip(
            bench.controller.reconciled_at[name], bench.controller.reconciled_at[name][1:], strict=False
        )
    ]
    assert median(gaps) < 2.0
    assert max(age for _, age in ages) > 5.0
    assert ages[-1][1] < 5.0


@pytest.mark.req("S2")
def test_a_failing_reconcile_backs_off_and_reports_its_error() -> None:
    """Runs three resources for ten minutes: one has an oversized status, one raises, and one is healthy."""
    bench = Bench(2, seconds=0.0)
    huge = PoolStatus(conditions=(condition("Ready", True, "HasCapacity", "x" * 2_000_000),))

    def fail() -> Decision:
        raise RuntimeError("this controller has a fault")

    bench.controller.scripts = {"huge": lambda: Decision(huge), "faulty": fail}
    before: list[Any] = []

    def story() -> None:
        bench.write(
            lambda tx: [resources.create(tx, Ref("pool", name), a_pool()) for name in ("huge", "faulty", "well")]
        )
        bench.serve()
        bench.scheduler.sleep(1.0)
        with bench.store.read() as tx:
            before.append(resources.get(tx, Ref("pool", "well")).resource_version)
        bench.scheduler.sleep(600.0)

    bench.run(story)
    with bench.store.read() as tx:
        pools = {name: resources.get(tx, Ref("pool", name)) for name in ("huge", "faulty", "well")}
        pool_events = {name: events.list_for(tx, Ref("pool", name), without=LIFECYCLE_EVENTS) for name in pools}
    for name, expected in (
        ("huge", "TooLarge: status exceeds the limit of 1048576 bytes"),
        ("faulty", "RuntimeError: this controller has a fault"),
    ):
        times = bench.controller.reconciled_at[name]
        assert 8 <= len(times) <= 30
        gaps = [after - before for before, after in itertools.pairwise(times)]
        growing = list(itertools.takewhile(lambda gap: gap < CAP_SECONDS * 0.8, gaps))
        assert growing == sorted(growing)
        assert all(CAP_SECONDS * 0.8 <= gap <= CAP_SECONDS * 1.2 + 1 for gap in gaps[len(growing) :])
        assert len(set(gaps)) == len(gaps)
        ready = conditions.find(pools[name].status.conditions, "Ready")
        assert ready is not None
        assert (ready.status, ready.reason, expected in ready.message) == ("False", "ReconcileFailed", True)
        (event,) = pool_events[name]
        assert (event.type, event.count) == ("ReconcileFailed", len(times))
    assert bench.controller.reconciled_at["well"] == bench.controller.reconciled_at["well"][:1]
    assert pools["well"].resource_version == before[0]
