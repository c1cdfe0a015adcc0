"""The line of reservations that wait: the oldest first."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.registry import WATCHES
from rmctl.resources.kinds.reservation import ReservationStatus
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.pauses import PAUSED
from rmctl.store.store import Store
from tests.support.builders import POOL, a_pool
from tests.support.fake_environment import Clocked
from tests.support.queue_keys import lease_due, take_due

SPEC = {"pool": "local", "devices": [{"class": "gpu", "count": 1}]}


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    clock = Clocked()
    opened = Store.open(tmp_path, clock, WATCHES)
    opened.write(lambda tx: resources.create(tx, POOL, a_pool()))
    for name in "cab":
        opened.write(lambda tx, name=name: resources.create(tx, ref(name), SPEC))
        clock.time += 1
    yield opened
    opened.close()


def ref(name: str) -> Ref:
    return Ref("reservation", name, "default")


def line(store: Store, own: str) -> list[str]:
    fleet = Fleet(store)
    fleet.hydrate()
    with store.read() as tx:
        return [one.name for one in FleetReader(tx, fleet, 0.0).line("local", ref(own))]


@pytest.mark.req("P14")
def test_those_that_wait_stand_in_the_order_in_which_they_came(store: Store) -> None:
    assert line(store, "a") == ["c", "a", "b"]
    booked = ReservationStatus(phase="active")
    store.write(lambda tx: resources.replace_status(tx, resources.get(tx, ref("c")), booked))
    assert line(store, "a") == ["a", "b"]


@pytest.mark.req("P16")
def test_a_reservation_that_is_claimed_elsewhere_is_passed_over_and_not_waited_for(store: Store) -> None:
    def write(tx) -> list[str]:
        return [claim.ref.name for claim in (*lease_due(tx, limit=3), *take_due(tx))]

    names = store.write(write)
    assert sorted(names) == ["a", "b", "c", "local"]


def test_a_gain_of_capacity_wakes_reservations_that_preempt_before_those_that_wait_for_longer(store: Store) -> None:
    stronger = {**SPEC, "preempts": True}
    store.write(lambda tx: resources.replace(tx, resources.get(tx, ref("b")), document=stronger))
    fleet = Fleet(store)
    fleet.hydrate()
    assert [one.name for one in fleet.waiting("local")] == ["b", "c", "a"]


def test_a_paused_one_holds_nobody_up(store: Store) -> None:
    store.write(lambda tx: resources.replace(tx, resources.get(tx, ref("c")), document=SPEC, annotations={PAUSED: "x"}))
    assert line(store, "a") == ["a", "b"]
