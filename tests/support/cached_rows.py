"""Compares the writer's cached rows with the database."""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.store.db.transaction import Tx
from rmctl.store.maintenance import memory_audit
from rmctl.store.store import Store


def stale_rows(tx: Tx, store: Store) -> Iterator[str]:
    """Describe each cached value that differs from the snapshot. No write may be in progress."""
    cache = store.writer._cache
    for finding in memory_audit.compare(tx, cache, cache.keys()):
        yield f"the cached {finding.where} {finding.message}"
