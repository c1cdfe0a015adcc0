"""The memory audit: compares the resources and rows in the writer's cache with the database."""

from __future__ import annotations

from collections.abc import Iterable
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any

from rmctl.resources.canonical_json import canonical
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.wire import to_wire
from rmctl.store.db.cache import NO_CACHE, Cache
from rmctl.store.db.cached_resources import CHILDREN, LABELLED, OF_KIND
from rmctl.store.db.cached_table import TABLES
from rmctl.store.db.transaction import Tx
from rmctl.store.db.writer import Writer
from rmctl.store.errors import Corrupt
from rmctl.store.maintenance.integrity import IntegrityFinding
from rmctl.store.resource_rows import RESOURCES, AnyResource

AUDIT_BATCH_SIZE = 100
"""Entries compared per transaction, so that other writes are not held up."""
MISMATCH_MESSAGE = "differs between the server's cache and the database; restart the server"
Key = Ref | tuple[str, Any]
"""A resource, or the name and key of a list."""


def verify(writer: Writer) -> tuple[IntegrityFinding, ...]:
    """Compare the cache with the database.

    The check is read-only, but runs in the writer, because only there are the two guaranteed to agree.
    """
    keys = writer.write(lambda tx: tx.cache.keys())
    batches = (keys[first : first + AUDIT_BATCH_SIZE] for first in range(0, len(keys), AUDIT_BATCH_SIZE))
    return tuple(finding for batch in batches for finding in writer.write(partial(_compare_in_write, keys=batch)))


def compare(tx: Tx, cache: Cache, keys: Iterable[Key]) -> list[IntegrityFinding]:
    """Compare the given keys, skipping any that have been evicted. `tx` must bypass the cache, as a snapshot does."""
    return [IntegrityFinding("memory", _describe(key), MISMATCH_MESSAGE) for key in keys if _differs(tx, cache, key)]


def _compare_in_write(tx: Tx, keys: Iterable[Key]) -> list[IntegrityFinding]:
    uncached = copy(tx)
    uncached.cache = NO_CACHE
    return compare(uncached, tx.cache, keys)


def _differs(tx: Tx, cache: Cache, key: Key) -> bool:
    try:
        if isinstance(key, Ref):
            cached = cache.find(key)
            return (cached is not None or cache.is_missing(key)) and _text(cached) != _text(RESOURCES.find(tx, key))
        rows = cache.find_list(*key)
        return rows is not None and _as_stored(rows) != _as_stored(_read_list(tx, *key))
    except (Corrupt, ValueError):  # the row is no longer readable
        return True


def _read_list(tx: Tx, name: str, key: Any) -> Iterable[object]:
    if name in TABLES:
        return TABLES[name].list(tx, key)
    if name == OF_KIND:
        return [resource.ref for resource in RESOURCES.of_kind(tx, key)]
    members = RESOURCES.children(tx, key) if name == CHILDREN else RESOURCES.labelled(tx, *key)
    return [resource.ref for resource in members]


def _describe(key: Key) -> str:
    if isinstance(key, Ref):
        return str(key)
    name, value = key
    return f"{name} of {'{} {}={}'.format(*value) if name == LABELLED else value}"


def _text(resource: AnyResource | None) -> str | None:
    return None if resource is None else canonical(to_wire(resource))


def _as_stored(rows: Iterable[object]) -> list[object]:
    """Normalize effect requests to JSON, which does not distinguish tuples from lists."""
    return [
        (replace(row, request={}), canonical(row.request)) if isinstance(row, EffectRecord) else row for row in rows
    ]
