"""Counts the work that three simulated servers do per node and per job, at two fleet sizes a factor of ten apart."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial

from benchmarks.results import BenchmarkResult
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.auth import node_credentials
from rmctl.store.db.tables import metadata
from rmctl.store.db.transfer import SERVER_STATE_TABLES
from tests.simulation.model.agent import SimAgent
from tests.simulation.profiles import PROFILES, Rates
from tests.simulation.world import World
from tests.support.builders import a_bundle

PROFILE = replace(PROFILES["servers"], max_rates=Rates(), nodes=0, drift=0.0, limits=((15, 60),))
IDLE_MINUTES = 5
SETTLE_SECONDS = 30


def measure(nodes: int = 300) -> Iterator[BenchmarkResult]:
    for size in (nodes // 10, nodes):
        world, results = World(1, PROFILE), list[BenchmarkResult]()
        world.play(partial(_scenario, world, size, results.append), limit=10**8)
        yield from results


def _count_writes(world: World) -> Counter[str]:
    counts, driver = Counter[str](), world.disk.check_connection.driver
    driver.create_function("tally", 2, lambda name, amount: counts.update({name: amount}))
    triggers = [("INSERT ON commits", "'notification bytes', length(NEW.notes)")]
    for table in (table for table in metadata.sorted_tables if table not in SERVER_STATE_TABLES):
        triggers += [(f"{verb} ON {table.name}", "'rows', 1") for verb in ("INSERT", "UPDATE", "DELETE")]
    for number, (when, amount) in enumerate(triggers):
        driver.execute(f"CREATE TRIGGER tally{number} AFTER {when} BEGIN SELECT tally({amount}); END")
    return counts


def _scenario(world: World, size: int, report: Callable[[BenchmarkResult], None]) -> None:
    world.scheduler.sleep(1)
    counts, store = _count_writes(world), world.server.store

    def step(name: str, seconds: float, units: int) -> None:
        world.scheduler.sleep(seconds)
        for server in world.cluster.servers:
            counts["reconciles"] += server.manager.reconciler.reconcile_count
            server.manager.reconciler.reconcile_count = 0
        text = ", ".join(f"{counts[key] / units:.1f} {key}" for key in ("reconciles", "rows", "notification bytes"))
        report(BenchmarkResult(f"{size} nodes: {name}", text))
        counts.clear()

    for name in (f"node-{number}" for number in range(size)):
        store.write(lambda tx, name=name: node_credentials.issue_join(tx, f"join-{name}", name, pool="local", ttl=1e9))
        world.add(SimAgent(world, name, "zone-a", 0.001))
    step("per join", SETTLE_SECONDS, size)
    store.write(lambda tx: [resources.create(tx, Ref("bundle", f"b{n}", "default"), a_bundle()) for n in range(size)])
    step("per job", SETTLE_SECONDS, size)
    assert world.counts["starts"] == size
    step("idle minute", 60 * IDLE_MINUTES, size * IDLE_MINUTES)
