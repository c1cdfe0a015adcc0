"""Corrupt rows and pages affect only their own key, and never crash a worker."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from rmctl.controllers.fleet.domain import FleetDomain
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime import outcomes
from rmctl.controllers.runtime.decision import Decision
from rmctl.controllers.runtime.effect_workers import EffectWorkers
from rmctl.controllers.runtime.reconcile_loop import ReconcileLoop
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.pool import PoolStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Absent, Applied, Effect
from rmctl.store import effects, queue, resources
from rmctl.store.db.tables import effects as effect_table
from rmctl.store.db.tables import resources as table
from rmctl.store.store import Store
from tests.support.builders import POOL, a_pool
from tests.support.effect_workers import try_effect
from tests.support.fake_environment import FakeClock

READY = PoolStatus(conditions=(condition("Ready", True, "HasCapacity"),))
START = Effect("StartJob", "start/1/1", "agents", {"x": 1}, target="n")
BAD, GOOD = Ref("pool", "bad"), Ref("pool", "good")


class FailsForOne:
    kind = "pool"

    def observe(self, resource, reader):
        return None

    def decide(self, resource, view, facts):
        if resource.ref == BAD:
            raise RuntimeError("broken")
        return Decision(READY)


class Driver:
    provider = "agents"
    creates = frozenset({"StartJob"})

    def __init__(self) -> None:
        self.calls: list[str] = []

    def observe(self, effect, reader):
        self.calls.append("observe")
        return Absent()

    def apply(self, effect):
        self.calls.append("apply")
        return Applied("i-1")


@pytest.fixture
def harness(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.setattr("rmctl.controllers.runtime.environment.RESTART_DELAY_SECONDS", 0.0)
    clock = FakeClock()
    store = Store.open(tmp_path, clock, WATCHES)
    fleet = Fleet(store)
    fleet.hydrate()
    loop = ReconcileLoop(
        store, FleetDomain(fleet, clock), clock, {"pool": FailsForOne()}, max_per_tx=1, started_at=1000.0
    )
    yield SimpleNamespace(clock=clock, store=store, fleet=fleet, loop=loop)
    store.close()


def until_settled(harness: Any, ref: Ref) -> None:
    committed = harness.clock.signal()
    harness.store.subscribe(lambda _notes: committed.set())
    while True:
        with harness.store.read() as tx:
            if resources.get(tx, ref).status.observed_generation and not [
                row for row in queue.list_all(tx) if row.name == ref.name
            ]:
                return
        committed.wait(0.05)
        committed.clear()


@pytest.mark.req("T19")
def test_a_failure_that_cannot_be_stored_does_not_block_other_keys(
    harness: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def malformed(tx, claim, error):
        raise sqlite3.DatabaseError("database disk image is malformed")

    monkeypatch.setattr(outcomes, "record_failure", malformed)
    harness.store.write(lambda tx: resources.create(tx, BAD, a_pool()))
    harness.store.write(lambda tx: resources.create(tx, GOOD, a_pool()))
    harness.loop.start()
    until_settled(harness, GOOD)
    harness.loop.stop()
    with harness.store.read() as tx:
        (row,) = queue.list_all(tx)
    assert (row.name, row.errors, row.available_at > harness.clock.time) == ("bad", 1, True)


def test_reconciling_resumes_after_a_failed_transaction(harness: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """For example, the queue is unreadable because the process has run out of file descriptors."""
    faults = iter([sqlite3.OperationalError("unable to open database file")])
    claim = queue.claim

    def once_broken(*arguments):
        for fault in faults:
            raise fault
        return claim(*arguments)

    monkeypatch.setattr(queue, "claim", once_broken)
    monkeypatch.setattr("rmctl.controllers.runtime.reconcile_loop.WRITE_ERROR_BACKOFF_SECONDS", 0.01)
    harness.store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    harness.store.write(lambda tx: resources.create(tx, GOOD, a_pool()))
    harness.loop.start()
    until_settled(harness, GOOD)
    harness.loop.stop()


@pytest.mark.req("T34")
def test_an_effect_is_deferred_while_its_owner_is_corrupt(harness: Any) -> None:
    """The worker cannot determine whether the effect is still needed, and must not crash."""
    driver = Driver()
    workers = EffectWorkers(
        harness.store, FleetDomain(harness.fleet, harness.clock), harness.clock, driver, started_at=1000.0
    )
    pool = harness.store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    harness.store.write(lambda tx: effects.record(tx, pool, START))

    def attempt() -> tuple[str, list[str]]:
        (claim,) = harness.store.write(lambda tx: effects.claim(tx, "agents", limit=1, token=harness.clock.token))
        try_effect(workers, claim)
        with harness.store.read() as tx:
            return effects.find(tx, pool.uid, START.key).state, driver.calls

    shift_checksum = lambda change: harness.store.write(
        lambda tx: tx.write(table.update().values(checksum=table.c.checksum + change))
    )
    shift_checksum(1)
    assert attempt() == ("pending", [])
    shift_checksum(-1)
    harness.clock.time += 60.0
    assert attempt() == ("applied", ["observe", "apply"])


@pytest.mark.parametrize("request_", ['{"x":2}', "{}"])
def test_an_effect_with_an_altered_request_is_never_applied(harness: Any, request_: str) -> None:
    driver = Driver()
    workers = EffectWorkers(
        harness.store, FleetDomain(harness.fleet, harness.clock), harness.clock, driver, started_at=1000.0
    )
    pool = harness.store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    harness.store.write(lambda tx: effects.record(tx, pool, START))
    harness.store.write(lambda tx: tx.write(effect_table.update().values(request=request_)))
    (claim,) = harness.store.write(lambda tx: effects.claim(tx, "agents", limit=1, token=harness.clock.token))
    try_effect(workers, claim)
    with harness.store.read() as tx:
        record = effects.find(tx, pool.uid, START.key)
    assert (driver.calls, record.state, record.code) == ([], "rejected", "DAMAGED")


def test_a_corrupt_effect_does_not_block_other_effects(harness: Any) -> None:
    pool = harness.store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    harness.store.write(lambda tx: effects.record(tx, pool, START))
    harness.store.write(lambda tx: tx.write(effect_table.update().values(request="{")))
    other = Effect("StartJob", "start/1/2", "agents", {"x": 1}, target="n")
    harness.store.write(lambda tx: effects.record(tx, pool, other))

    def taken() -> list[str]:
        take = lambda tx: effects.claim(tx, "agents", limit=1, token=harness.clock.token)
        return [claim.record.key for claim in harness.store.write(take)]

    assert [*taken(), *taken()] == ["start/1/2"]
