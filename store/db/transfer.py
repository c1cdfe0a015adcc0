"""Copies the state between SQLite and PostgreSQL, row by row."""

from __future__ import annotations

from sqlalchemy import Connection, Table, delete, insert, select, tuple_

from rmctl.store.db.meta import CLUSTER_PREFIX
from rmctl.store.db.tables import blob_chunks, commits, meta, metadata, servers, streams

COPY_BATCH_SIZE = 500
CHUNK_BATCH_SIZE = 16
SERVER_STATE_TABLES = (commits, servers, streams)


def replace_rows(source: Connection, target: Connection) -> None:
    """Replace the target's rows with the source's, omitting servers and their claims. Both need the current schema."""
    for table in reversed(metadata.sorted_tables):
        target.execute(delete(table))
    for table in metadata.sorted_tables:
        if table not in SERVER_STATE_TABLES:
            _copy(source, target, table)
    target.execute(delete(meta).where(meta.c.name.startswith(CLUSTER_PREFIX)))


def _copy(source: Connection, target: Connection, table: Table) -> None:
    key = tuple(table.primary_key)
    page = first = select(table).order_by(*key).limit(CHUNK_BATCH_SIZE if table is blob_chunks else COPY_BATCH_SIZE)
    unclaimed = {"server": None} if "server" in table.c else {}
    unclaimed |= {"token_hash": None, "expires_at": None} if "token_hash" in table.c else {}
    while rows := source.execute(page).mappings().all():
        target.execute(insert(table), [{**row, **unclaimed} for row in rows])
        page = first.where(tuple_(*key) > tuple(rows[-1][column.name] for column in key))
