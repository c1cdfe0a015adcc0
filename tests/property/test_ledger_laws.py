"""After random ledger writes, the in-memory view matches the ledger, and totals match the allocations."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.registry import WATCHES
from rmctl.placement import Amounts, Request
from rmctl.resources.devices import WHOLE, Booking, Device
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.store import resources
from rmctl.store.capacity import capacity_audit, device_bookings, ledger, windows
from rmctl.store.errors import InsufficientCapacity
from rmctl.store.store import Store
from tests.support.builders import POOL, a_pool
from tests.support.fake_environment import FakeClock
from tests.support.overbooking import overbooked
from tests.support.sampling import share

NODES = ("n1", "n2")
IDS = tuple(f"a{n}" for n in range(6))


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    clock = FakeClock()
    clock.time = 120.0
    opened = Store.open(Path(tmp_path_factory.mktemp("ledger")), clock, WATCHES)
    opened.write(lambda tx: resources.create(tx, POOL, a_pool()))
    for node in NODES:
        opened.write(lambda tx, node=node: resources.create(tx, Ref("node", node), {"pool": "local"}))
    yield opened
    opened.close()


def an_allocation(draw: Random) -> Allocation:
    start = draw.choice((None, 100.0, 200.0))
    device_indexes = draw.sample(range(3), draw.choice((0, 1, 1, 2)))
    name = draw.choice(IDS)
    kind = draw.choice(("job", "reservation"))
    return Allocation(
        id=name,
        uid=name,
        owner=Ref(kind, f"b.primary.{name}", "default"),
        inside=draw.choice((None, *IDS)) if kind == "job" else None,
        instance=name,
        pool="local",
        node=draw.choice(NODES),
        capacity_milli=draw.choice((0, 500, 1000, 1500)),
        cores=draw.choice((0, 1)),
        ports=draw.choice(((), (), ("80/tcp",))),
        devices=tuple(Booking(f"gpu-{at}", draw.choice((WHOLE, 400))) for at in device_indexes),
        starts_at=start or 50.0,
        ends_at=draw.choice((None, 150.0, 250.0)) if start != 200.0 else draw.choice((None, 250.0)),
    )


def write(draw: Random, store: Store) -> None:
    node = draw.choice(NODES)
    devices = tuple(
        Device(f"gpu-{at}", "gpu", healthy=draw.random() < 0.8, bookable=draw.random() < 0.9)
        for at in range(draw.choice((0, 2, 3)))
    )
    capacity = {"vcpu": (4000, draw.choice((2000, 3000))), "cores": (2, 2)}
    allocation = an_allocation(draw)
    change = draw.choice(
        (
            lambda tx: ledger.reserve(tx, allocation),
            lambda tx: ledger.reserve(tx, allocation),
            lambda tx: ledger.reserve(tx, allocation),
            lambda tx: ledger.release(tx, draw.choice(IDS)),
            lambda tx: device_bookings.set_devices(tx, node, devices),
            lambda tx: device_bookings.mark_unhealthy(tx, node, ["gpu-0"]),
            lambda tx: ledger.set_capacity(tx, node, "local", capacity),
            lambda tx: ledger.block(tx, node, "cordoned"),
            lambda tx: ledger.unblock(tx, node, "cordoned"),
        )
    )
    try:
        store.write(change)
    except InsufficientCapacity:
        return


def request_at(now: float) -> Request:
    """Return a minimal request that starts at `now`, for querying a node's usage."""
    return Request(
        owner="default/o.primary.a", pool="local", bundle="o", role="primary", job="a", amounts=Amounts(1), start=now
    )


@pytest.mark.req("P130", "P119")
@settings(max_examples=share(60), deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.integers(0, 2**32))
def test_the_view_and_the_totals_match_the_ledger(store: Store, seed: int) -> None:
    draw = Random(seed)
    fleet = Fleet(store)
    fleet.hydrate()
    for _ in range(20):
        write(draw, store)
    rebuilt = Fleet(store)
    rebuilt.hydrate()
    assert fleet.view == rebuilt.view
    with store.read() as tx:
        for node in NODES:
            node_view = fleet.view.node(node)
            assert node_view is not None
            reserved = {name: peak for name, (_, peak) in windows.reserved_total(tx, node).items()}
            assert node_view.over(request_at(tx.now)).used[:2] == (reserved.get("vcpu", 0), reserved.get("cores", 0))
        assert [finding for finding in capacity_audit.audit(tx) if finding.kind == "ledger"] == []
        claimed = ledger.list_allocations(tx)
        booked = {(node, device, name, units) for node, device, name, units in device_bookings.all_bookings(tx)}
    assert booked == {(a.node, b.device, a.id, b.units) for a in claimed for b in a.devices}
    assert not overbooked([a for a in claimed if a.inside is None])
