"""The calendar of reservations and maintenance, which members see across projects."""

from __future__ import annotations

from rmctl.api.http.services import Caller
from rmctl.resources.instants import earliest
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.reservation import Reservation, ReservationStatus
from rmctl.resources.records.allocation import DRAINING
from rmctl.resources.records.workload import BookingRow
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx


def list_bookings(tx: Tx, caller: Caller, now: float | None = None) -> list[BookingRow]:
    """Return the rows, earliest first. `now` is the time up to which a booking counts as unused."""
    rows: list[BookingRow] = []
    for node in resources.list_all(tx, "node"):
        gpus = {gpu.id for gpu in node.status.gpus}
        begun = (row.since for row in node.status.no_schedule if row.reason == DRAINING)
        drain = BookingRow(
            kind="drain",
            project="",
            name="",
            pool=node.spec.pool,
            node=node.name,
            gpus=len(gpus),
            start=earliest((node.status.drain_at, *begun)),
            end=node.status.drain_until,
        )
        if drain["start"] is not None:
            stored = None if caller.is_limited else resources.by_name(tx, Drain, node.name)
            if stored is not None and stored.spec.reason:
                drain["reason"] = stored.spec.reason
            rows.append(drain)
        for booked in ledger.list_allocations(tx, node=node.name):
            kind, name, project = booked.owner
            if kind != "reservation" or not (caller.sees_members or caller.can_access(project)):
                continue
            is_named = caller.can_access(project) or caller.is_personal(project)
            row = BookingRow(
                kind=kind,
                project=project if is_named else "",
                name=name if is_named else "",
                pool=booked.pool,
                node=node.name,
                gpus=sum(booking.device in gpus for booking in booked.devices),
                start=booked.starts_at,
                end=booked.ends_at,
            )
            if isinstance(reservation := resources.find(tx, booked.owner), Reservation):
                _add_state(row, reservation.status, tx.now if now is None else now)
            rows.append(row)
    return sorted(rows, key=lambda row: (row["start"] or 0.0, row["node"]))


def _add_state(row: BookingRow, status: ReservationStatus, now: float) -> None:
    for fault in status.faults or ():
        if fault.node == row["node"]:
            row["fault"] = fault.message
            row["usableGpus"] = fault.usable_gpus
    if status.unused is not None:
        row["unusedSeconds"] = status.unused.seconds_at(now)
        if status.unused.releases_at is not None:
            row["releasesAt"] = status.unused.releases_at
