"""The latest forward jump of the clock. It is stored for other servers, for previews, and to outlast a restart."""

from __future__ import annotations

from rmctl.resources.names import Ref
from rmctl.resources.records.clock_jump import ClockJump
from rmctl.store import listing, queue
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx
from rmctl.store.maintenance import retention

NAME = f"{meta.CLUSTER_PREFIX}clock-jump"


def find(tx: Tx) -> ClockJump | None:
    stored = meta.find(tx, NAME)
    return None if stored is None else ClockJump(**stored)


def find_in_doubt(tx: Tx) -> ClockJump | None:
    jump = find(tx)
    return jump if jump is not None and jump.is_in_doubt(tx.now) else None


def put(tx: Tx, jump: ClockJump | None) -> None:
    if jump is None:
        meta.remove(tx, NAME)
    else:
        meta.put(tx, NAME, jump._asdict())


def enqueue_misled(tx: Tx) -> None:
    """Enqueue whatever was decided while the clock was ahead. A job that has ended is no longer in the queue."""
    retention.reschedule_after_clock_change(tx)
    for project, name, _ends_at in listing.list_fields(tx, "job", "status.endsAt"):
        queue.enqueue(tx, Ref("job", name, project))
