"""Keeps the slot numbers in arrays' allocation IDs unique across a restore."""

from __future__ import annotations

import sqlite3

SLOT_GAP = 1_000_000


def skip_after_restore(connection: sqlite3.Connection) -> None:
    """Skip the slot numbers that arrays may have used since the backup, because agents never start a slot twice."""
    if connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'task_counts'").fetchone() is None:
        return  # the backup predates arrays
    connection.execute(
        "INSERT OR IGNORE INTO task_counts (uid, issued, running, completed, failed, last_slot) "
        "SELECT uid, 0, 0, 0, 0, 0 FROM resources "
        "WHERE kind = 'job' AND CASE WHEN json_valid(spec) THEN json_extract(spec, '$.tasks') END IS NOT NULL"
    )
    connection.execute("UPDATE task_counts SET last_slot = last_slot + ?", (SLOT_GAP,))
