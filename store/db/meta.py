"""Store-wide key-value metadata, held in the `meta` table."""

from __future__ import annotations

import json
from typing import Any

from sqlalchemy import bindparam, delete, select
from sqlalchemy.dialects.sqlite import insert

from rmctl.resources.canonical_json import canonical
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import meta
from rmctl.store.db.transaction import Tx

CLUSTER_PREFIX = "cluster/"
"""Names with this prefix describe the servers of one database, so backups omit them."""
_find = prepared(select(meta.c.value).where(meta.c.name == bindparam("n")), key=["name"])
_by_prefix = prepared(
    select(meta.c.name, meta.c.value)
    .where(meta.c.name >= bindparam("low"), meta.c.name < bindparam("high"))
    .order_by(meta.c.name)
)
_put = insert(meta)
_upsert = prepared(_put.on_conflict_do_update(index_elements=["name"], set_={"value": _put.excluded.value}))
_remove = prepared(delete(meta).where(meta.c.name == bindparam("n")))


def find(tx: Tx, name: str) -> Any:
    """Return the parsed value, or None if it is not set."""
    text = tx.execute(_find, {"n": name}).scalar_one_or_none()
    return None if text is None else json.loads(text)


def put(tx: Tx, name: str, value: Any) -> None:
    tx.write(_upsert, {"name": name, "value": canonical(value)})


def put_later(tx: Tx, name: str, value: Any) -> None:
    """Like `put`, but without flushing the write buffer."""
    tx.defer(_upsert, {"name": name, "value": canonical(value)})


def remove(tx: Tx, name: str) -> bool:
    """Delete a value, and return True if it existed."""
    return bool(tx.write(_remove, {"n": name}).rowcount)


def list_by_prefix(tx: Tx, prefix: str) -> dict[str, Any]:
    """Return the values whose names begin with `prefix`, ordered by name."""
    rows = tx.execute(_by_prefix, {"low": prefix, "high": prefix + "\U0010ffff"})
    return {row.name: json.loads(row.value) for row in rows}
