"""Migration slots, which track the jobs that are moving or waiting to move, and enforce each pool's `maxMoving`."""

from __future__ import annotations

from typing import Any

from sqlalchemy import bindparam, delete, func, or_, select
from sqlalchemy.dialects.sqlite import insert

from rmctl.resources.names import Ref
from rmctl.resources.records.move_slot import MoveSlot
from rmctl.store import queue
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import move_slots as table
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import SlotTaken

_in_pool_or_bundle = (
    select(table)
    .where(
        or_(
            table.c.pool == bindparam("pool"),
            (table.c.project == bindparam("project")) & (table.c.bundle == bindparam("bundle")),
        )
    )
    .order_by(table.c.since, table.c.uid)
)
_related = prepared(_in_pool_or_bundle)
_waiting = prepared(_in_pool_or_bundle.where(table.c.taken == 0))
_put = insert(table)
_upsert = prepared(
    _put.on_conflict_do_update(
        index_elements=["uid"],
        set_={name: _put.excluded[name] for name in ("pool", "exempt", "taken")},
    )
)
_moving = prepared(
    select(func.count())
    .select_from(table)
    .where(table.c.pool == bindparam("pool"), table.c.taken == 1, table.c.exempt == 0, table.c.uid != bindparam("uid"))
)
_remove = prepared(delete(table).where(table.c.uid == bindparam("uid")))
_by_uid = prepared(select(table).where(table.c.uid == bindparam("uid")))
_any = prepared(select(table.c.uid).limit(1))


def list_related(tx: Tx, pool: str, project: str, bundle: str) -> tuple[MoveSlot, ...]:
    """Return the slots that belong to the pool or to the bundle, oldest request first."""
    values = {"pool": pool, "project": project, "bundle": bundle}
    return tuple(map(_slot_of, tx.execute(_related, values)))


def wait(tx: Tx, slot: MoveSlot) -> None:
    """Queue a job for a slot. Repeating the call preserves its position in the queue."""
    tx.write(_upsert, _row(slot, taken=False, since=tx.now))


def take(tx: Tx, slot: MoveSlot, max_moving: int) -> None:
    """Acquire a slot for a job. Raises SlotTaken if `max_moving` other jobs in its pool are already moving."""
    values = _row(slot, taken=True, since=tx.now)
    if not slot.exempt and tx.execute(_moving, values).scalar_one() >= max_moving:
        raise SlotTaken(slot.job, f"pool {slot.pool} has reached its limit on concurrent moves ({max_moving})")
    tx.write(_upsert, values)


def free(tx: Tx, uid: str) -> None:
    """Release a job's slot, and enqueue the jobs that may be waiting for it."""
    has_slots = tx.execute(_any).first() is not None  # unlike a lookup per job, this is usually cached
    slot = tx.execute(_by_uid, {"uid": uid}).first() if has_slots else None
    if slot is None:
        return
    tx.write(_remove, {"uid": uid})
    for other in tx.execute(_waiting, {"pool": slot.pool, "project": slot.project, "bundle": slot.bundle}).all():
        queue.enqueue(tx, _slot_of(other).job)


def _row(slot: MoveSlot, *, taken: bool, since: float) -> dict[str, Any]:
    return {
        "uid": slot.uid,
        "project": slot.job.project,
        "name": slot.job.name,
        "bundle": slot.bundle,
        "role": slot.role,
        "pool": slot.pool,
        "exempt": int(slot.exempt),
        "taken": int(taken),
        "since": since,
    }


def _slot_of(row: Any) -> MoveSlot:
    job = Ref("job", row.name, row.project)
    return MoveSlot(row.uid, job, row.bundle, row.role, row.pool, bool(row.exempt), bool(row.taken), row.since)
