"""Rebuilds the work queue from the resources."""

from __future__ import annotations

from sqlalchemy import delete, select, update

from rmctl.resources.names import Ref
from rmctl.store.db.tables import queue as table
from rmctl.store.db.tables import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.queue import enqueue


def rebuild(tx: Tx) -> tuple[int, int]:
    """Enqueue every resource immediately, and drop keys that have no resource. Claims are not affected.

    Returns the number of keys enqueued and the number dropped.
    """
    resource = select(resources.c.uid).where(
        resources.c.kind == table.c.kind, resources.c.project == table.c.project, resources.c.name == table.c.name
    )
    dropped = int(tx.write(delete(table).where(~resource.exists())).rowcount)
    tx.write(update(table).where(table.c.token_hash.is_(None)).values(errors=0, conflicts=0, available_at=tx.now))
    enqueued = 0
    for row in tx.execute(select(resources.c.kind, resources.c.project, resources.c.name)).all():
        enqueue(tx, Ref(row.kind, row.name, row.project))
        enqueued += 1
    return enqueued, dropped
