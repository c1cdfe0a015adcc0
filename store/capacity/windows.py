"""Claims for a window of time: by reservations, and by jobs inside of reservations."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from sqlalchemy import bindparam, select, text, update

from rmctl.resources.devices import WHOLE
from rmctl.resources.intervals import Hold, lasting, peak
from rmctl.resources.records.allocation import Allocation
from rmctl.store.capacity.allocation_rows import allocation_of
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import TIMED, allocations, device_bookings, node_scalars
from rmctl.store.db.transaction import Tx

AMOUNTS = {"vcpu": "capacity_milli", "cores": "cores", "memory": "memory_mib"}

_of = ("uid", "kind", "inside", "starts_at", "ends_at")
_timed = prepared(
    select(*(allocations.c[name] for name in (*_of, *AMOUNTS.values())))
    .where(allocations.c.node == bindparam("n"), text(f"({TIMED})"))
    .order_by(allocations.c.id),
    key=["node"],
    tags={"timed": True},
)
_joined = device_bookings.outerjoin(allocations, allocations.c.id == device_bookings.c.allocation)
_booked = prepared(
    select(
        device_bookings.c.device,
        device_bookings.c.units,
        device_bookings.c.starts_at,
        device_bookings.c.ends_at,
        allocations.c.uid,
        allocations.c.kind,
        allocations.c.inside,
    )
    .select_from(_joined)
    .where(device_bookings.c.node == bindparam("n"))
)
_within = (allocations.c.inside == bindparam("u"), allocations.c.node == bindparam("n"))
_users = prepared(select(allocations).where(*_within).order_by(allocations.c.id))
_until = prepared(update(allocations).where(allocations.c.id == bindparam("i")).values(ends_at=bindparam("e")))
_book_until = prepared(
    update(device_bookings).where(device_bookings.c.allocation == bindparam("a")).values(ends_at=bindparam("e"))
)
_scalars = prepared(select(node_scalars).where(node_scalars.c.node == bindparam("n")))


def required(tx: Tx, allocation: Allocation) -> dict[str, int]:
    """By resource, the amount that must be unclaimed for an allocation to fit.

    That is its own amount, less the claims of others that do not overlap with it or share its reservation.
    """
    start, end, at_once = window(allocation, tx.now)
    rows = tx.execute(_timed, {"n": allocation.node}).all()
    found = {}
    for resource, column in AMOUNTS.items():
        amount: int = getattr(allocation, column)
        if amount and rows:
            holds = [_hold(row, getattr(row, column), tx.now if at_once else None) for row in rows]
            own = allocation.hold(amount)._replace(start=start)
            found[resource] = peak([*holds, own], start, end) - sum(getattr(row, column) for row in rows)
        else:
            found[resource] = amount
    return found


def peak_units(tx: Tx, allocation: Allocation) -> Mapping[str, int]:
    """By device of an allocation, the most units that would be booked at once during its window."""
    start, end, at_once = window(allocation, tx.now)
    holds: dict[str, list[Hold]] = {
        booking.device: [allocation.hold(booking.units)._replace(start=start)] for booking in allocation.devices
    }
    for row in tx.execute(_booked, {"n": allocation.node}).all():
        if row.device in holds:
            holds[row.device].append(_hold(row, row.units, tx.now if at_once else None))
    return {device: peak(found, start, end) for device, found in holds.items()}


def reserved_total(tx: Tx, node: str) -> dict[str, tuple[int, int]]:
    """The amounts of a node: resource to (claimable, the most that is claimed at once from now on)."""
    rows = tx.execute(_timed, {"n": node}).all()
    found = {}
    for scalar in tx.execute(_scalars, {"n": node}):
        column = AMOUNTS.get(scalar.resource)
        amounts = [getattr(row, column) for row in rows] if column else []
        holds = [_hold(row, amount, tx.now) for row, amount in zip(rows, amounts, strict=False)]
        most = scalar.allocated - sum(amounts) + peak(holds, tx.now, None)
        found[scalar.resource] = (scalar.capacity, most)
    return found


def extend(tx: Tx, made: Allocation) -> tuple[Allocation, ...]:
    """Extend the claims of jobs inside of a reservation to its new end. Returns the changed claims.

    Jobs whose time is over are stopping, and are left out. Nothing is extended unless the reservation covers its jobs,
    and the node has the capacity for that long.
    """
    here = {"u": made.uid, "n": made.node}
    found = () if made.owner.kind == "job" else map(allocation_of, tx.execute(_users, here).all())
    users = tuple(user for user in found if user.ends_at is None or user.ends_at > tx.now)
    if not users or not _covers(made, users) or not _free_as_long(tx, made):
        return ()
    for user in users:
        tx.write(_until, {"i": user.id, "e": made.ends_at})
        tx.write(_book_until, {"a": user.id, "e": made.ends_at})
    return tuple(replace(user, ends_at=made.ends_at) for user in users)


def _covers(made: Allocation, users: Iterable[Allocation]) -> bool:
    """Whether a reservation has enough for all its users, of each resource and device that it reserves at all."""
    needed: dict[str, int] = {}
    for user in users:
        for column in AMOUNTS.values():
            needed[column] = needed.get(column, 0) + getattr(user, column)
        for device, units in user.devices:
            needed[f"device {device}"] = needed.get(f"device {device}", 0) + units
    has = {column: getattr(made, column) for column in AMOUNTS.values() if getattr(made, column)}
    has |= {f"device {device}": units for device, units in made.devices}
    reserved = {name for name in needed if name in has or (made.devices and name.startswith("device "))}
    return all(has.get(name, 0) >= needed[name] for name in reserved)


def _free_as_long(tx: Tx, made: Allocation) -> bool:
    """Whether the claims on the node still fit if the jobs inside of this reservation end with it."""
    here = {"n": made.node}

    def hold(row: Any, amount: int) -> Hold:
        found = _hold(row, amount, tx.now)
        return found._replace(end=made.ends_at) if row.inside == made.uid else found

    rows = tx.execute(_timed, here).all()
    for scalar in tx.execute(_scalars, here).all():
        column = AMOUNTS.get(scalar.resource)
        amounts = [getattr(row, column) for row in rows] if column else []
        holds = [hold(row, amount) for row, amount in zip(rows, amounts, strict=False)]
        if scalar.allocated - sum(amounts) + peak(holds, tx.now, None) > scalar.capacity:
            return False
    booked: dict[str, list[Hold]] = {}
    for row in tx.execute(_booked, here).all():
        booked.setdefault(row.device, []).append(hold(row, row.units))
    return all(peak(holds, tx.now, None) <= WHOLE for holds in booked.values())


def window(allocation: Allocation, now: float) -> tuple[float, float | None, bool]:
    """The start and end of an allocation, and whether it starts at once."""
    start = now if allocation.starts_at is None else allocation.starts_at
    if not allocation.timed:
        return start, None, True
    return start, allocation.ends_at, allocation.inside is not None or start <= now


def _hold(row: Any, amount: int, now: float | None) -> Hold:
    """The claim of a row. With `now`, a job that has outlived its window still counts."""
    inside = row.inside is not None
    reservation = row.inside if inside else row.uid if row.kind == "reservation" else None
    end = lasting(row.ends_at, now) if inside else row.ends_at
    if reservation is None and end is None:
        return Hold(amount)
    return Hold(amount, row.starts_at, end, reservation, inside)
