"""The baseline for comparisons: plain sqlite3, with one durable write at a time."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from pathlib import Path

BATCH = 300


def raw_store(directory: Path) -> sqlite3.Connection:
    """A database with one row, and with the same durability as the store."""
    raw = sqlite3.connect(directory / "raw.db", isolation_level=None, check_same_thread=False)
    for statement in (
        "PRAGMA journal_mode=WAL",
        "PRAGMA synchronous=FULL",
        "CREATE TABLE meta (name TEXT PRIMARY KEY, value)",
        "INSERT INTO meta VALUES ('n', 0)",
    ):
        raw.execute(statement)
    return raw


def raw_writes(raw: sqlite3.Connection, writes: int = BATCH) -> Callable[[], int]:
    """Return a workload that updates the row, using one transaction per write."""

    def work() -> int:
        for _ in range(writes):
            raw.execute("BEGIN IMMEDIATE")
            raw.execute("UPDATE meta SET value = value + 1 WHERE name = ?", ("n",))
            raw.execute("COMMIT")
        return writes

    return work
