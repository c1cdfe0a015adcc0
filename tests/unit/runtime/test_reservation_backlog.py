"""The backlog of pending reservations, ordered by age."""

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
from tests.support.fake_environment import FakeClock
from tests.support.queue_keys import claim_ready, lease_ready

SPEC = {"pool": "local", "devices": [{"class": "gpu", "count": 1}]}


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    clock = FakeClock()
    opened = Store.open(tmp_path, clock, WATCHES)
    opened.write(lambda tx: resources.create(tx, POOL, a_pool()))
    for name in "cab":
        opened.write(lambda tx, name=name: resources.create(tx, ref(name), SPEC))
        clock.time += 1
    yield opened
    opened.close()


def ref(name: str) -> Ref:
    return Ref("reservation", name, "default")


def backlog_names(store: Store, own: str) -> list[str]:
    fleet = Fleet(store)
    fleet.hydrate()
    with store.read() as tx:
        return [entry.name for entry in FleetReader(tx, fleet, 0.0).pending_reservations("local", ref(own))]


@pytest.mark.req("P14")
def test_pending_reservations_are_ordered_by_age(store: Store) -> None:
    assert backlog_names(store, "a") == ["c", "a", "b"]
    booked = ReservationStatus(phase="active")
    store.write(lambda tx: resources.replace_status(tx, resources.get(tx, ref("c")), booked))
    assert backlog_names(store, "a") == ["a", "b"]


@pytest.mark.req("P16")
def test_a_claimed_reservation_is_skipped_without_blocking(store: Store) -> None:
    def write(tx) -> list[str]:
        return [claim.ref.name for claim in (*lease_ready(tx, limit=3), *claim_ready(tx))]

    names = store.write(write)
    assert sorted(names) == ["a", "b", "c", "local"]


def test_freed_capacity_goes_to_preempting_reservations_before_older_ones(store: Store) -> None:
    preempting = {**SPEC, "preempts": True}
    store.write(lambda tx: resources.replace(tx, resources.get(tx, ref("b")), document=preempting))
    fleet = Fleet(store)
    fleet.hydrate()
    assert [entry.name for entry in fleet.backlog("local")] == ["b", "c", "a"]


def test_a_paused_reservation_does_not_block_the_backlog(store: Store) -> None:
    store.write(lambda tx: resources.replace(tx, resources.get(tx, ref("c")), document=SPEC, annotations={PAUSED: "x"}))
    assert backlog_names(store, "a") == ["a", "b"]
