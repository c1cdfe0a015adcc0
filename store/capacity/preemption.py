"""Reservation preemption.

The jobs in a preempted reservation keep their capacity until they have stopped.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from sqlalchemy import bindparam, select, update

from rmctl.resources.records.allocation import Allocation
from rmctl.store.capacity import ledger, placement_log
from rmctl.store.capacity.allocation_rows import allocation_of
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import allocations, device_bookings
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import Reserved

_users = prepared(
    select(allocations)
    .where(allocations.c.inside == bindparam("u"), allocations.c.node == bindparam("n"))
    .order_by(allocations.c.id)
)
_change = prepared(
    update(allocations)
    .where(allocations.c.id == bindparam("i"), allocations.c.uid == bindparam("o"))
    .values(ends_at=bindparam("e"), inside=bindparam("u"), holder=bindparam("h"))
)
_book_until = prepared(
    update(device_bookings).where(device_bookings.c.allocation == bindparam("a")).values(ends_at=bindparam("e"))
)


def vacate(tx: Tx, uid: str, at: float) -> tuple[Allocation, ...]:
    """End a reservation's bookings, and the allocations of the jobs inside it, at time `at`.

    Bookings that would not have started by then are released, as are all bookings if `at` has already passed.
    Returns the job allocations that were shortened.
    """
    booked = ledger.list_allocations(tx, uid=uid)
    nodes = dict.fromkeys(booking.node for booking in booked)
    jobs = [allocation_of(row) for node in nodes for row in tx.execute(_users, {"u": uid, "n": node}).all()]
    for booking in booked:
        if at <= tx.now or (booking.starts_at is not None and booking.starts_at >= at):
            ledger.release(tx, booking.id)
        elif _lasts_beyond(booking, at):
            store_terms(tx, replace(booking, ends_at=at))
    changed = tuple(
        replace(job, ends_at=at, tenure=None)
        for job in jobs
        if _lasts_beyond(job, at) or (job.tenure == "adopted" and at <= tx.now)
    )
    for job in changed:
        store_terms(tx, job)
    return changed


def absorb(tx: Tx, uid: str, allocation_ids: Iterable[str]) -> None:
    """Assign job allocations whose end time has passed to the reservation with this uid.

    Allocations that have not ended or do not exist are ignored.
    """
    for allocation_id in allocation_ids:
        allocation = ledger.find(tx, allocation_id)
        if allocation is not None and not _lasts_beyond(allocation, tx.now):
            store_terms(tx, replace(allocation, inside=uid))


def _lasts_beyond(allocation: Allocation, at: float) -> bool:
    return allocation.ends_at is None or allocation.ends_at > at


def store_terms(tx: Tx, allocation: Allocation) -> None:
    """Store an existing allocation's end, reservation and tenure."""
    terms = {"e": allocation.ends_at, "u": allocation.inside, "h": allocation.holder or allocation.tenure}
    tx.write(_change, {"i": allocation.id, "o": allocation.uid, **terms})
    if allocation.devices:
        tx.write(_book_until, {"a": allocation.id, "e": allocation.ends_at})
    tx.notify(Reserved(allocation, placement_log.log_allocation(tx, allocation)))
