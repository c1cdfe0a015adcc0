"""A log of device and allocation changes, for replays of the placer's decisions and for usage history."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from types import SimpleNamespace
from typing import Any, NamedTuple

from sqlalchemy import and_, bindparam, delete, func, insert, or_, select

from rmctl.resources.canonical_json import canonical
from rmctl.resources.devices import Device
from rmctl.resources.records.allocation import Allocation
from rmctl.store import changes
from rmctl.store.capacity import allocation_rows
from rmctl.store.db.json_text import json_text
from rmctl.store.db.numbering import Numbering
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import placement_log
from rmctl.store.db.transaction import Tx

DEVICES, CLAIM = "devices", "claim"

_numbers = Numbering(placement_log.c.id)
_insert = prepared(insert(placement_log))
_head = prepared(select(func.coalesce(func.max(placement_log.c.id), 0)))
_newest = (
    select(func.max(placement_log.c.id))
    .where(placement_log.c.id <= bindparam("i"), placement_log.c.kind == bindparam("k"))
    .group_by(placement_log.c.name)
    .scalar_subquery()
)


class AllocationChange(NamedTuple):
    """An allocation was made or changed or, if it is None, released."""

    id: str
    at: float | None
    allocation: Allocation | None


def log_devices(tx: Tx, node: str, devices: Iterable[Device]) -> int:
    """Log a node's devices, and return the entry number."""
    listed = [allocation_rows.device_values(node, position, device) for position, device in enumerate(devices)]
    return _add(tx, DEVICES, node, canonical(listed))


def log_allocation(tx: Tx, allocation: Allocation) -> int:
    """Log a new or changed allocation, and return the entry number."""
    return _add(tx, CLAIM, allocation.id, json_text(allocation_rows.allocation_values(allocation)))


def log_release(tx: Tx, allocation: str) -> int:
    """Log the release of an allocation, and return the entry number."""
    return _add(tx, CLAIM, allocation, "")


def head(tx: Tx) -> int:
    return int(tx.execute(_head).scalar_one())


def devices_at(tx: Tx, number: int) -> dict[str, tuple[Device, ...]]:
    """Return each node's devices as of entry `number`."""
    by_node = {}
    for node, rows in _at(tx, DEVICES, number):
        by_node[node] = tuple(map(allocation_rows.device_of, sorted(rows, key=lambda row: row["position"])))
    return by_node


def allocations_at(tx: Tx, number: int) -> tuple[Allocation, ...]:
    """Return all allocations as of entry `number`."""
    rows = (SimpleNamespace(**row) for _, row in _at(tx, CLAIM, number))
    return tuple(map(allocation_rows.allocation_of, rows))


def list_changes(tx: Tx, number: int) -> tuple[AllocationChange, ...]:
    """Return the changes to allocations after entry `number`, in order."""
    rows = tx.execute(select(placement_log).where(placement_log.c.id > number).order_by(placement_log.c.id))
    claims = (row for row in rows if row.kind == CLAIM)
    return tuple(AllocationChange(row.name, row.at, _parse(row.document) if row.document else None) for row in claims)


def list_before_changes(tx: Tx, number: int) -> tuple[Allocation, ...]:
    """Return the allocations as of entry `number`, but only those that have changed since."""
    later, earlier = placement_log.alias(), placement_log.alias()
    same = and_(earlier.c.kind == later.c.kind, earlier.c.name == later.c.name, earlier.c.id <= number)
    newest = select(select(func.max(earlier.c.id)).where(same).scalar_subquery()).where(later.c.id > number)
    rows = tx.execute(select(placement_log).where(placement_log.c.id.in_(newest)).order_by(placement_log.c.id))
    return tuple(_parse(row.document) for row in rows if row.kind == CLAIM and row.document)


def _parse(document: str) -> Allocation:
    return allocation_rows.allocation_of(SimpleNamespace(**json.loads(document)))


def compact(tx: Tx) -> int:
    """Delete entries that were superseded or released before the oldest retained revision, and return their count.

    The newest entry is always retained, so that its number is never reused.
    """
    newer, oldest = placement_log.alias(), changes.oldest(tx)
    same = and_(newer.c.kind == placement_log.c.kind, newer.c.name == placement_log.c.name)
    superseded = select(newer.c.id).where(same, newer.c.id > placement_log.c.id, newer.c.revision < oldest).exists()
    released = and_(placement_log.c.document == "", placement_log.c.revision < oldest)
    return int(tx.write(delete(placement_log).where(or_(superseded, released), placement_log.c.id < head(tx))).rowcount)


def _add(tx: Tx, kind: str, name: str, document: str) -> int:
    number, revision = _numbers.take(tx), changes.REVISIONS.last(tx)
    values = {"id": number, "kind": kind, "name": name, "revision": revision, "document": document, "at": tx.now}
    tx.defer(_insert, values)
    return number


def _at(tx: Tx, kind: str, number: int) -> Iterator[tuple[str, Any]]:
    rows = tx.execute(select(placement_log).where(placement_log.c.id.in_(_newest)), {"i": number, "k": kind})
    return ((row.name, json.loads(row.document)) for row in rows if row.document)
