"""The calendar of reservations and maintenance, which members see across projects."""

from __future__ import annotations

from rmctl.api.http.services import Caller
from rmctl.resources.instants import earliest
from rmctl.resources.records.allocation import DRAINING
from rmctl.resources.records.workload import BookingRow
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx


def list_bookings(tx: Tx, caller: Caller) -> list[BookingRow]:
    """Return the rows, earliest first."""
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
            end=None,
        )
        if drain["start"] is not None:
            rows.append(drain)
        for booked in ledger.list_allocations(tx, node=node.name):
            kind, name, project = booked.owner
            if kind != "reservation" or not (caller.is_member or caller.can_access(project)):
                continue
            is_named = caller.can_access(project) or caller.is_personal(project)
            rows.append(
                BookingRow(
                    kind=kind,
                    project=project if is_named else "",
                    name=name if is_named else "",
                    pool=booked.pool,
                    node=node.name,
                    gpus=sum(booking.device in gpus for booking in booked.devices),
                    start=booked.starts_at,
                    end=booked.ends_at,
                )
            )
    return sorted(rows, key=lambda row: (row["start"] or 0.0, row["node"]))
