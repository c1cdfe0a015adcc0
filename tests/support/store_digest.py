"""Computes a digest of each table in a server's store, to verify that rejected input changes nothing."""

from __future__ import annotations

import hashlib
import sqlite3
from contextlib import closing
from pathlib import Path

from rmctl.store.maintenance.retention import NAME as SWEPT

VOLATILE_TABLES = frozenset({"node_facts", "node_samples", "queue"})
"""Tables that heartbeats and background reconciles write to."""


def tables(directory: Path, *, exclude: frozenset[str] = frozenset()) -> dict[str, str]:
    """Read the database with plain SQLite while the server is running."""
    with closing(sqlite3.connect(f"file:{directory}/state.db?mode=ro", uri=True)) as connection:
        names = [name for (name,) in connection.execute("SELECT name FROM sqlite_schema WHERE type = 'table'")]
        return {name: _digest(connection, name) for name in sorted(names) if name not in exclude}


def _digest(connection: sqlite3.Connection, table: str) -> str:
    """Excludes the marker of the daily sweep, which is written a minute after startup regardless of the test."""
    cursor = connection.execute(f'SELECT * FROM "{table}"')
    rows = sorted(repr(row) for row in cursor if table != "meta" or row[0] != SWEPT)
    return f"{len(rows)} rows {hashlib.sha256(chr(0).join(rows).encode()).hexdigest()[:16]}"
