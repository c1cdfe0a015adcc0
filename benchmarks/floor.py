"""The SQL floor: the statements of some work, recorded and run again by bare sqlite3."""

from __future__ import annotations

import sqlite3
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from benchmarks.figures import Figure, busy_seconds
from benchmarks.one_thread import BATCH, OneThread
from rmctl.store.store import Store

BATCHES = 9
SETTINGS = ("journal_mode", "synchronous", "foreign_keys", "cell_size_check", "cache_size", "temp_store")
"""The pragmas that the copy takes from the writer's connection."""
Statements = list[tuple[str, Sequence[Any]]]


class Floor(NamedTuple):
    """Units of work a second, and the processor time and the statements of each."""

    rate: float
    busy_seconds: float
    statements: float
    work_seconds: float
    """The processor time of a unit with the Python around its statements."""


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
    with store.publishing:
        recorder = connection.driver = Recorder(driver)
    try:
        yield recorder.statements
    finally:
        with store.publishing:
            connection.driver = driver


def measure_floor(batches: int = BATCHES) -> Floor:
    """That of a job's way from its bundle to running."""
    with tempfile.TemporaryDirectory() as folder, closing(OneThread(Path(folder))) as server:
        server.run()
        return floor_of(server.store, server.run, BATCH, batches)


def describe_floor(name: str, floor: Floor) -> Figure:
    text = f"{floor.work_seconds * 1e6:.0f} µs each, {floor.busy_seconds * 1e6:.0f} of them SQL alone"
    return Figure(f"{name} processor time", f"{text} ({floor.statements:.0f} statements)", "", None)


def floor_of(store: Store, work: Callable[[], object], units: int, batches: int) -> Floor:
    """The medians of some calls of `work`, each of which handles so many units."""
    driver, floors = store.writer._connection.driver, []
    with (
        tempfile.TemporaryDirectory() as folder,
        closing(sqlite3.connect(Path(folder) / "copy.db", isolation_level=None)) as copy,
    ):
        with store.publishing:
            driver.backup(copy)
            for name in SETTINGS:
                copy.execute(f"PRAGMA {name}={driver.execute(f'PRAGMA {name}').fetchone()[0]}")
            before = driver.total_changes
        for _ in range(batches):
            with recorded(store) as statements:
                whole = busy_seconds(work)
            began = time.perf_counter()
            sql = busy_seconds(partial(_replay, copy, statements))
            rate = units / (time.perf_counter() - began)
            floors.append(Floor(rate, sql / units, len(statements) / units, whole / units))
        assert copy.total_changes == driver.total_changes - before, "the copy has not changed like the store"
    return Floor(*map(median, zip(*floors, strict=True)))


def _replay(copy: sqlite3.Connection, statements: Statements) -> None:
    for sql, arguments in statements:
        copy.execute(sql, arguments).fetchall()
