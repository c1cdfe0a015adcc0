"""Stores the catalogs of elastic tiers, including the older revisions needed to replay placement decisions."""

from __future__ import annotations

from functools import lru_cache
from typing import Any, NamedTuple

from sqlalchemy import bindparam, delete, insert, select, update

from rmctl.resources.canonical_json import canonical
from rmctl.resources.tier_catalog import TierCatalog
from rmctl.store import changes
from rmctl.store.db.cached_table import CachedTable
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import catalogs as table
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import CatalogChanged

RETAINED_REVISIONS = 168
"""Revisions retained per tier: enough for a week of spot prices that change on every refresh."""
NOT_IN_DOCUMENT = frozenset({"revision", "refreshed_at", "awaits"})

_of_pool = table.c.pool == bindparam("b_pool")
_of_tier = _of_pool & (table.c.tier == bindparam("b_tier"))
_is_current = table.c.due_at.is_not(None)
_revision = prepared(select(table).where(_of_tier, table.c.revision == bindparam("b_revision")))
_revisions = prepared(select(table.c.revision).where(_of_tier).order_by(table.c.revision))
_insert = prepared(insert(table))
_reschedule = prepared(
    update(table)
    .where(_of_tier, _is_current)
    .values(refreshed_at=bindparam("b_refreshed_at"), due_at=bindparam("b_due_at"), failures=bindparam("b_failures"))
)
_trim = prepared(delete(table).where(_of_tier, table.c.revision <= bindparam("b_revision")))
_drop_tier = prepared(delete(table).where(_of_tier))
_drop_pool = prepared(delete(table).where(_of_pool))


class StoredCatalog(NamedTuple):
    tier: str
    catalog: TierCatalog
    due_at: float
    """The time of the next refresh, in Unix seconds."""
    failures: int = 0
    """The number of consecutive refreshes that failed, in whole or in part."""


def _stored_catalog(row: Any) -> StoredCatalog:
    return StoredCatalog(row.tier, _parse(row.document, row.revision, row.refreshed_at), row.due_at, row.failures)


CURRENT = CachedTable(table.c.pool, _stored_catalog, order_by=["tier"], where=[_is_current])


def list_current(tx: Tx, pool: str) -> tuple[StoredCatalog, ...]:
    """Return the newest catalog of each tier."""
    return CURRENT.list(tx, pool)


def find(tx: Tx, pool: str, tier: str) -> StoredCatalog | None:
    return next((stored for stored in list_current(tx, pool) if stored.tier == tier), None)


def find_revision(tx: Tx, pool: str, tier: str, revision: int) -> TierCatalog | None:
    row = tx.execute(_revision, {"b_pool": pool, "b_tier": tier, "b_revision": revision}).first()
    return None if row is None else _parse(row.document, row.revision, row.refreshed_at)


def put(tx: Tx, pool: str, new: StoredCatalog) -> bool:
    """Store a tier's catalog. Returns True if its contents changed, which creates a new revision."""
    old, document = find(tx, pool, new.tier), _document(new.catalog)
    key = {"b_pool": pool, "b_tier": new.tier}
    state = {"refreshed_at": new.catalog.refreshed_at, "due_at": new.due_at, "failures": new.failures}
    if old is not None and _document(old.catalog) == document:
        tx.write(_reschedule, key | {f"b_{name}": value for name, value in state.items()})
        return False
    if old is not None:
        tx.write(_reschedule, {**key, "b_refreshed_at": old.catalog.refreshed_at, "b_due_at": None, "b_failures": 0})
    revisions = [row.revision for row in tx.execute(_revisions, key)]
    if len(revisions) >= RETAINED_REVISIONS:
        tx.write(_trim, {**key, "b_revision": revisions[-RETAINED_REVISIONS]})
    # Start from the change log's revision, so that a deleted and recreated tier never reuses a number.
    revision = max([changes.head(tx), *revisions]) + 1
    tx.write(_insert, {"pool": pool, "tier": new.tier, "revision": revision, "document": document, **state})
    tx.notify(CatalogChanged(pool))
    return True


def drop(tx: Tx, pool: str, tier: str | None = None) -> None:
    """Delete every revision of one tier's catalog, or of all catalogs of the pool."""
    if tier is None:
        tx.write(_drop_pool, {"b_pool": pool})
    else:
        tx.write(_drop_tier, {"b_pool": pool, "b_tier": tier})


def _document(catalog: TierCatalog) -> str:
    fields = catalog.model_dump(mode="json", by_alias=True, exclude=set(NOT_IN_DOCUMENT), exclude_defaults=True)
    return canonical(fields)


@lru_cache(maxsize=256)
def _parse(document: str, revision: int, refreshed_at: float | None) -> TierCatalog:
    return TierCatalog.model_validate_json(document).model_copy(
        update={"revision": revision, "refreshed_at": refreshed_at}
    )
