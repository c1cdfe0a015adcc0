"""Has the volumes of a database from 0.7.0 or earlier reconciled, so that the default lifetime applies to them."""

from __future__ import annotations

from rmctl.store import listing, queue
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx

UPGRADED = "volume-lifetimes-enqueued"


def enqueue_existing_volumes(tx: Tx) -> None:
    """Run once per database. Otherwise, a volume would stay scoped until something happened to its job or its node."""
    if meta.find(tx, UPGRADED):
        return
    for ref in listing.list_refs(tx, "volume"):
        queue.enqueue(tx, ref)
    meta.put(tx, UPGRADED, value=True)
