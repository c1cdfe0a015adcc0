"""Node devices and their bookings.

The SQL statements themselves prevent overbooking.
"""

from __future__ import annotations

from collections.abc import Iterable

from sqlalchemy import Integer, bindparam, delete, insert, literal_column, select, update
from sqlalchemy.dialects.sqlite import insert as upsert

from rmctl.resources.devices import WHOLE, Device
from rmctl.resources.records.allocation import Allocation
from rmctl.store.capacity import placement_log, windows
from rmctl.store.capacity.allocation_rows import device_of, device_values
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import device_bookings, devices
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import InsufficientCapacity
from rmctl.store.notifications import DevicesSet

_usable = prepared(
    select(devices.c.id).where(
        devices.c.node == bindparam("n"),
        devices.c.id == bindparam("d"),
        devices.c.healthy == 1,
        devices.c.bookable == 1,
    )
)
_booking_columns = ("node", "device", "allocation", "units", "starts_at", "ends_at")
_book = prepared(
    insert(device_bookings).from_select(
        list(_booking_columns),
        select(*(bindparam(name) for name in _booking_columns)).where(bindparam("peak_units", type_=Integer) <= WHOLE),
    )
)
_free = prepared(delete(device_bookings).where(device_bookings.c.allocation == bindparam("a")))
_list = select(devices).order_by(devices.c.node, devices.c.position, devices.c.id)
_listed_on = prepared(_list.where(devices.c.node == bindparam("n")))
_put = upsert(devices)
_set = prepared(
    _put.on_conflict_do_update(
        index_elements=["node", "id"],
        set_={column.name: _put.excluded[column.name] for column in devices.c if column.name not in ("node", "id")},
    )
)
_drop = prepared(delete(devices).where(devices.c.node == bindparam("n"), devices.c.id == bindparam("d")))
_mark_unhealthy = prepared(
    update(devices)
    .where(devices.c.node == bindparam("n"), devices.c.id == bindparam("d"), devices.c.healthy == 1)
    .values(healthy=literal_column("0"))
)
_booked = select(device_bookings).order_by(
    device_bookings.c.node, device_bookings.c.device, device_bookings.c.allocation
)


def book(tx: Tx, allocation: Allocation) -> None:
    """Book an allocation's devices.

    Raises InsufficientCapacity if any device is unhealthy, or is not free for the whole window.
    """
    node = allocation.node
    for device, _ in allocation.devices:
        if tx.execute(_usable, {"n": node, "d": device}).first() is None:
            raise InsufficientCapacity(node, f"device {device} of {node} is unhealthy or cannot be booked")
    start = tx.now if allocation.starts_at is None else allocation.starts_at
    peak_units = windows.peak_units(tx, allocation) if allocation.devices else {}
    for device, units in allocation.devices:
        values = {"node": node, "device": device, "allocation": allocation.id, "units": units, "starts_at": start}
        values |= {"ends_at": allocation.ends_at, "peak_units": peak_units[device]}
        if tx.write(_book, values).rowcount == 0:
            raise InsufficientCapacity(node, f"device {device} of {node} is already booked")


def rebook(tx: Tx, allocations: Iterable[Allocation]) -> None:
    """Rebuild all bookings from the allocations, even if that overbooks a device."""
    tx.write(delete(device_bookings))
    for allocation in allocations:
        for device, units in allocation.devices:
            values = {"node": allocation.node, "device": device, "allocation": allocation.id, "units": units}
            start = tx.now if allocation.starts_at is None else allocation.starts_at
            tx.write(insert(device_bookings).values(**values, starts_at=start, ends_at=allocation.ends_at))


def free(tx: Tx, allocation: Allocation) -> None:
    if allocation.devices:
        tx.write(_free, {"a": allocation.id})


def set_devices(tx: Tx, node: str, reported: Iterable[Device]) -> None:
    """Replace a node's devices, preserving the order in which it reports them. Bookings are not affected."""
    listed = tuple(reported)
    before = devices_of(tx, node)
    if before == listed:
        return
    for removed in {device.id for device in before} - {device.id for device in listed}:
        tx.write(_drop, {"n": node, "d": removed})
    for position, device in enumerate(listed):
        tx.write(_set, device_values(node, position, device))
    tx.notify(DevicesSet(node, listed, placement_log.log_devices(tx, node, listed)))


def mark_unhealthy(tx: Tx, node: str, ids: Iterable[str]) -> None:
    """Mark devices as unhealthy, which prevents new bookings. `set_devices` marks them as healthy again."""
    if sum(tx.write(_mark_unhealthy, {"n": node, "d": device}).rowcount for device in ids):
        current = devices_of(tx, node)
        tx.notify(DevicesSet(node, current, placement_log.log_devices(tx, node, current)))


def devices_of(tx: Tx, node: str) -> tuple[Device, ...]:
    return tuple(device_of(row._mapping) for row in tx.execute(_listed_on, {"n": node}))


def all_devices(tx: Tx) -> dict[str, tuple[Device, ...]]:
    """Return the devices by node name, omitting nodes that have none."""
    by_node: dict[str, list[Device]] = {}
    for row in tx.execute(_list):
        by_node.setdefault(row.node, []).append(device_of(row._mapping))
    return {node: tuple(listed) for node, listed in by_node.items()}


def all_bookings(tx: Tx) -> tuple[tuple[str, str, str, int], ...]:
    """Return (node, device, allocation, units) for every booking."""
    return tuple((row.node, row.device, row.allocation, row.units) for row in tx.execute(_booked))
