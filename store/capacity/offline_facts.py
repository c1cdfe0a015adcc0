"""Reads the few facts about a database that are needed while no server is running on it.

`rmctl setup` sends this module to hosts whose release may not run, so it imports only the standard library.
"""

from __future__ import annotations

import json
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, kw_only=True)
class Database:
    store_id: str
    epoch: int = 0
    kinds: tuple[str, ...] = ()
    """The kinds that have resources."""
    nodes: tuple[str, ...] = ()
    """The nodes that are not cloud instances."""


def read_database(data: str) -> Database:
    """Raises ValueError if the database is damaged."""
    import sqlite3  # noqa: PLC0415  a node's Python may lack it

    path = Path(data, "state.db")
    try:
        with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as connection:
            meta = dict(connection.execute("SELECT name, value FROM meta WHERE name IN ('store', 'epoch')"))
            kinds = connection.execute("SELECT DISTINCT kind FROM resources").fetchall()
            nodes = connection.execute("SELECT name, spec FROM resources WHERE kind = 'node' ORDER BY name").fetchall()
    except sqlite3.Error as error:
        raise ValueError(f"{path} cannot be read: {error}; see docs/upgrading.md#restore") from None
    return Database(
        store_id=meta.get("store", ""),
        epoch=int(meta.get("epoch", 0)),
        kinds=tuple(kind for (kind,) in kinds),
        nodes=tuple(name for name, spec in nodes if json.loads(spec).get("provider", "agent") == "agent"),
    )
