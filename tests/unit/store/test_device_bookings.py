"""Device bookings: no device is overbooked, and a failed claim changes nothing."""

from __future__ import annotations

import pytest

from rmctl.resources.devices import Booking, Device
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.store.capacity import device_bookings, ledger
from rmctl.store.errors import InsufficientCapacity
from rmctl.store.store import Store
from tests.support.ledger_totals import node_capacity

GPUS = tuple(Device(f"gpu-{n}", "gpu", {"gpuModel": "H100"}, links={"gpu-0": "NV"} if n else {}) for n in range(3))


def booked(id_: str, *devices: str, units: int = 1000, window=(100.0, None), **more) -> Allocation:
    start, end = window
    values = {"capacity_milli": 0, "starts_at": start, "ends_at": end, **more}
    bookings = tuple(Booking(device, units) for device in devices)
    owner = Ref("job", f"b.primary.{id_}", "default") if end is None else Ref("reservation", id_, "default")
    return Allocation(id_, f"uid-{id_}", owner, id_, "p", "n", devices=bookings, **values)


@pytest.fixture(autouse=True)
def set_node_capacity(store: Store) -> None:
    store.write(lambda tx: ledger.set_capacity(tx, "n", "p", {"vcpu": (4000, 2000)}))
    store.write(lambda tx: device_bookings.set_devices(tx, "n", GPUS))


def reserve(store: Store, allocation: Allocation) -> None:
    store.write(lambda tx: ledger.reserve(tx, allocation))


def state(store: Store):
    with store.read() as tx:
        return (
            ledger.list_allocations(tx),
            device_bookings.all_bookings(tx),
            node_capacity(tx, "n"),
            ledger.rollup(tx, "p"),
        )


def test_devices_are_returned_in_inventory_order(store: Store) -> None:
    with store.read() as tx:
        assert device_bookings.devices_of(tx, "n") == GPUS
        assert device_bookings.all_devices(tx) == {"n": GPUS}
    store.write(lambda tx: device_bookings.set_devices(tx, "n", GPUS[::-1][:2]))
    with store.read() as tx:
        assert device_bookings.devices_of(tx, "n") == GPUS[::-1][:2]


@pytest.mark.req("P117", "P122", "P119", "PA28")
def test_a_device_is_booked_once_and_a_failed_claim_changes_nothing(store: Store) -> None:
    reserve(store, booked("a", "gpu-1"))
    before = state(store)
    with pytest.raises(InsufficientCapacity, match=r"^device gpu-1 of n is already booked$"):
        reserve(store, booked("b", "gpu-0", "gpu-1", capacity_milli=100))
    assert state(store) == before


@pytest.mark.req("P116", "P121", "P119")
@pytest.mark.parametrize("trouble", ["sick", "unbookable", "gone"])
def test_a_device_must_be_healthy_and_bookable_at_commit_time(store: Store, trouble: str) -> None:
    match trouble:
        case "sick":
            store.write(lambda tx: device_bookings.mark_unhealthy(tx, "n", ["gpu-1"]))
        case "unbookable":
            unbookable = (GPUS[0], Device("gpu-1", "gpu", bookable=False), GPUS[2])
            store.write(lambda tx: device_bookings.set_devices(tx, "n", unbookable))
        case _:
            store.write(lambda tx: device_bookings.set_devices(tx, "n", (GPUS[0], GPUS[2])))
    before = state(store)
    with pytest.raises(InsufficientCapacity, match=r"^device gpu-1 of n is unhealthy or cannot be booked$"):
        reserve(store, booked("a", "gpu-0", "gpu-1"))
    assert state(store) == before
    reserve(store, booked("b", "gpu-0", "gpu-2"))


@pytest.mark.req("F208", "F207")
def test_shares_of_a_device_cannot_exceed_the_device(store: Store) -> None:
    reserve(store, booked("a", "gpu-0", units=600))
    with pytest.raises(InsufficientCapacity, match="already booked"):
        reserve(store, booked("b", "gpu-0", units=600))
    reserve(store, booked("c", "gpu-0", units=400))


@pytest.mark.req("P65", "PA29")
@pytest.mark.parametrize(
    ("window", "free"),
    [
        ((100.0, 200.0), True),
        ((300.0, 400.0), True),
        ((300.0, None), True),
        ((100.0, 200.5), False),
        ((299.5, 300.0), False),
        ((100.0, None), False),
        ((220.0, 230.0), False),
    ],
)
def test_a_window_is_half_open(store: Store, window, free) -> None:
    reserve(store, booked("a", "gpu-0", window=(200.0, 300.0)))
    if free:
        reserve(store, booked("b", "gpu-0", window=window))
    else:
        with pytest.raises(InsufficientCapacity, match="already booked"):
            reserve(store, booked("b", "gpu-0", window=window))


@pytest.mark.req("P22")
def test_each_guard_rejects_independently(store: Store) -> None:
    """Breaks the node, device, booking and capacity guards in turn, and expects a distinct reason from each."""
    allocation = booked("a", "gpu-0", capacity_milli=1500)
    reasons = []
    for sabotage, restore in (
        (lambda tx: ledger.block(tx, "n", "cordoned"), lambda tx: ledger.unblock(tx, "n", "cordoned")),
        (
            lambda tx: device_bookings.mark_unhealthy(tx, "n", ["gpu-0"]),
            lambda tx: device_bookings.set_devices(tx, "n", GPUS),
        ),
        (lambda tx: ledger.reserve(tx, booked("x", "gpu-0")), lambda tx: ledger.release(tx, "x")),
        (lambda tx: ledger.reserve(tx, booked("y", capacity_milli=600)), lambda tx: ledger.release(tx, "y")),
    ):
        store.write(sabotage)
        with pytest.raises(InsufficientCapacity) as caught:
            reserve(store, allocation)
        reasons.append(caught.value.reason)
        store.write(restore)
    assert reasons == [
        "n is no longer schedulable",
        "device gpu-0 of n is unhealthy or cannot be booked",
        "device gpu-0 of n is already booked",
        "n does not have enough free vcpu",
    ]
    reserve(store, allocation)


def test_a_release_frees_the_devices(store: Store) -> None:
    empty = state(store)
    reserve(store, booked("a", "gpu-0", "gpu-1", capacity_milli=100))
    store.write(lambda tx: ledger.release(tx, "a"))
    assert state(store) == empty
    reserve(store, booked("b", "gpu-0"))


def test_repeating_a_claim_books_nothing_twice(store: Store) -> None:
    reserve(store, booked("a", "gpu-0", units=500))
    before = state(store)
    reserve(store, booked("a", "gpu-0", units=500))
    assert state(store) == before
