"""In dry mode, the server records effects but never calls a provider."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.manager import Manager
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.pool import PoolStatus
from rmctl.resources.records.effect import Absent, Applied, Effect, EffectRecord
from rmctl.store import effects, pauses, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store
from tests.support.builders import POOL, a_pool
from tests.support.fake_environment import FakeClock


class OneEffectController:
    """A controller that emits one effect per pool."""

    kind = "pool"

    def observe(self, resource: Any, reader: Any) -> None:
        return None

    def decide(self, resource: Any, view: None, facts: Facts) -> Decision:
        status = PoolStatus(conditions=(condition("Ready", True, "HasCapacity"),))
        return Decision(status, effects=(Effect("StartJob", "start/1/1", "agents", {"x": 1}),))


class Driver:
    provider = "agents"
    creates = frozenset({"StartJob"})

    def __init__(self) -> None:
        self.calls: list[str] = []

    def observe(self, effect: EffectRecord, reader: Any) -> Absent:
        self.calls.append("observe")
        return Absent()

    def apply(self, effect: EffectRecord) -> Applied:
        self.calls.append("apply")
        return Applied("i-1")


def until(store: Store, clock: FakeClock, predicate: Callable[[Tx], bool]) -> None:
    committed = clock.signal()
    store.subscribe(lambda _notes: committed.set())
    while True:
        with store.read() as tx:
            if predicate(tx):
                return
        committed.wait(0.05)
        committed.clear()


def states(tx: Tx) -> list[str]:
    return [record.state for record in effects.list_all(tx)]


def held_by(store: Store) -> str | None:
    """Returns who placed the hold on effects, which also defers stopping jobs on reconnected agents."""
    with store.read() as tx:
        hold = pauses.find_hold(tx)
    return None if hold is None else hold.by


def run_manager(store: Store, clock: FakeClock, driver: Driver, *, dry: bool, predicate: Callable[[Tx], bool]) -> None:
    """Runs a manager until the predicate holds, then stops it."""
    manager = Manager(store, clock, {"pool": OneEffectController()}, [driver], effect_workers=1, dry=dry)
    manager.start()
    until(store, clock, predicate)
    manager.stop()


@pytest.mark.req("T40")
def test_effects_are_recorded_but_not_applied_until_dry_mode_is_disabled(tmp_path: Path) -> None:
    clock, driver = FakeClock(), Driver()
    store = Store.open(tmp_path, clock, WATCHES)
    store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    run_manager(store, clock, driver, dry=True, predicate=lambda tx: states(tx) == ["pending"])
    assert (driver.calls, held_by(store)) == ([], "settings")
    run_manager(store, clock, driver, dry=False, predicate=lambda tx: states(tx) == ["applied"])
    assert (driver.calls, held_by(store)) == (["apply"], None)
    store.close()


@pytest.mark.req("T40")
def test_a_manual_hold_survives_disabling_dry_mode(tmp_path: Path) -> None:
    clock, driver = FakeClock(), Driver()
    store = Store.open(tmp_path, clock, WATCHES)
    store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    store.write(lambda tx: pauses.hold_effects(tx, "wait for me", by="ada"))
    for dry in (True, False):
        run_manager(store, clock, driver, dry=dry, predicate=lambda tx: states(tx) == ["pending"])
    assert (driver.calls, held_by(store)) == ([], "ada")
    store.close()
