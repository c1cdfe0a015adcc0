"""The SQL floor: the statements of a job's way in batches of 100, recorded and run again by bare sqlite3."""

from __future__ import annotations

import sqlite3
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from benchmarks.one_thread import BATCH, OneThread
from rmctl.store.store import Store

BATCHES = 9
SETTINGS = ("journal_mode", "synchronous", "foreign_keys", "cell_size_check", "cache_size", "temp_store")
"""The pragmas that the copy takes from the writer's connection."""
Statements = list[tuple[str, Sequence[Any]]]


class Floor(NamedTuple):
    """Jobs a second, and the processor time and the statements of each."""

    rate: float
    busy_seconds: float
    statements: float


class Recorder:
    """A connection of the driver that notes each statement with its arguments."""

    def __init__(self, driver: sqlite3.Connection) -> None:
        self._driver = driver
        self.statements: Statements = []

    def execute(self, sql: str, arguments: Sequence[Any] = ()) -> sqlite3.Cursor:
        self.statements.append((sql, arguments))
        return self._driver.execute(sql, arguments)

    def executemany(self, sql: str, rows: Iterable[Sequence[Any]]) -> sqlite3.Cursor:
        listed = list(rows)
        self.statements += [(sql, row) for row in listed]
        return self._driver.executemany(sql, listed)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._driver, name)


@contextmanager
def recorded(store: Store) -> Iterator[Statements]:
    """The prepared statements that the writer runs meanwhile."""
    connection = store.writer._connection
    driver = connection.driver
    recorder = connection.driver = Recorder(driver)
    try:
        yield recorder.statements
    finally:
        connection.driver = driver


def measure_floor(batches: int = BATCHES) -> Floor:
    """The medians of some batches."""
    with (
        tempfile.TemporaryDirectory() as folder,
        closing(OneThread(Path(folder) / "data")) as server,
        closing(sqlite3.connect(Path(folder) / "copy.db", isolation_level=None)) as copy,
    ):
        server.run()
        driver = server.store.writer._connection.driver
        driver.backup(copy)
        for name in SETTINGS:
            copy.execute(f"PRAGMA {name}={driver.execute(f'PRAGMA {name}').fetchone()[0]}")
        before = driver.total_changes
        floors = []
        for _ in range(batches):
            with recorded(server.store) as statements:
                server.run()
            floors.append(_replay(copy, statements))
        assert copy.total_changes == driver.total_changes - before, "the copy has not changed like the store"
    return Floor(*map(median, zip(*floors, strict=True)))


def _replay(copy: sqlite3.Connection, statements: Statements) -> Floor:
    began, busy = time.perf_counter(), time.process_time()
    for sql, arguments in statements:
        copy.execute(sql, arguments).fetchall()
    return Floor(BATCH / (time.perf_counter() - began), (time.process_time() - busy) / BATCH, len(statements) / BATCH)
