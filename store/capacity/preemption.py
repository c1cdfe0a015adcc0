"""Reservations that make room for another one, and their jobs, which keep their capacity until they have stopped."""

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
    .values(ends_at=bindparam("e"), inside=bindparam("u"))
)
_book_until = prepared(
    update(device_bookings).where(device_bookings.c.allocation == bindparam("a")).values(ends_at=bindparam("e"))
)


def vacate(tx: Tx, uid: str, at: float) -> tuple[Allocation, ...]:
    """End the bookings of a reservation at an instant, and the time of the jobs inside of it.

    A booking that would be over by then, or would not have begun, is released. Returns the claims of the jobs.
    """
    booked = ledger.list_allocations(tx, uid=uid)
    nodes = dict.fromkeys(one.node for one in booked)
    jobs = [allocation_of(row) for node in nodes for row in tx.execute(_users, {"u": uid, "n": node}).all()]
    for one in booked:
        if at <= tx.now or (one.starts_at is not None and one.starts_at >= at):
            ledger.release(tx, one.id)
        elif _lasts_beyond(one, at):
            _store(tx, replace(one, ends_at=at))
    changed = tuple(replace(job, ends_at=at) for job in jobs if _lasts_beyond(job, at))
    for job in changed:
        _store(tx, job)
    return changed


def absorb(tx: Tx, uid: str, claims: Iterable[str]) -> None:
    """Move jobs whose time is over into another reservation. Others, and unknown ones, stay as they are."""
    for name in claims:
        claim = ledger.find(tx, name)
        if claim is not None and not _lasts_beyond(claim, tx.now):
            _store(tx, replace(claim, inside=uid))


def _lasts_beyond(claim: Allocation, at: float) -> bool:
    return claim.ends_at is None or claim.ends_at > at


def _store(tx: Tx, claim: Allocation) -> None:
    tx.write(_change, {"i": claim.id, "e": claim.ends_at, "u": claim.inside, "o": claim.uid})
    if claim.devices:
        tx.write(_book_until, {"a": claim.id, "e": claim.ends_at})
    tx.notify(Reserved(claim, placement_log.log_claim(tx, claim)))
