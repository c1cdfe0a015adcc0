"""Measures the SQL floor: a workload's statements, recorded and then replayed on plain sqlite3."""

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

from benchmarks.one_thread import BATCH, SingleThreadedServer
from benchmarks.results import BenchmarkResult, cpu_seconds
from rmctl.store.store import Store

BATCHES = 9
SETTINGS = ("journal_mode", "synchronous", "foreign_keys", "cell_size_check", "cache_size", "temp_store")
"""Pragmas copied from the writer's connection to the replay database."""
Statements = list[tuple[str, Sequence[Any]]]


class Floor(NamedTuple):
    """Units of work per second, with the CPU time and statement count per unit."""

    rate: float
    cpu_seconds: float
    statements: float
    work_seconds: float
    """CPU time per unit, including the Python code around the statements."""


class Recorder:
    """A sqlite3 connection wrapper that records each statement and its arguments."""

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
    """Record the prepared statements that the writer executes inside the block."""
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
    """Measure the floor for taking a job from bundle creation to running."""
    with tempfile.TemporaryDirectory() as directory, closing(SingleThreadedServer(Path(directory))) as server:
        server.run()
        return floor_of(server.store, server.run, BATCH, batches)


def describe_floor(name: str, floor: Floor) -> BenchmarkResult:
    text = f"{floor.work_seconds * 1e6:.0f} µs per unit, {floor.cpu_seconds * 1e6:.0f} µs of it in SQL"
    return BenchmarkResult(f"{name} CPU time", f"{text} ({floor.statements:.0f} statements)")


def floor_of(store: Store, work: Callable[[], object], units: int, batches: int) -> Floor:
    """Return the medians over `batches` calls of `work`, each of which processes `units` units."""
    driver, floors = store.writer._connection.driver, []
    with (
        tempfile.TemporaryDirectory() as directory,
        closing(sqlite3.connect(Path(directory) / "copy.db", isolation_level=None)) as copy,
    ):
        with store.publishing:
            driver.backup(copy)
            for name in SETTINGS:
                copy.execute(f"PRAGMA {name}={driver.execute(f'PRAGMA {name}').fetchone()[0]}")
            before = driver.total_changes
        for _ in range(batches):
            with recorded(store) as statements:
                total = cpu_seconds(work)
            began = time.perf_counter()
            sql = cpu_seconds(partial(_replay, copy, statements))
            rate = units / (time.perf_counter() - began)
            floors.append(Floor(rate, sql / units, len(statements) / units, total / units))
        assert copy.total_changes == driver.total_changes - before, "the replay diverged from the store"
    return Floor(*map(median, zip(*floors, strict=True)))


def _replay(copy: sqlite3.Connection, statements: Statements) -> None:
    for sql, arguments in statements:
        copy.execute(sql, arguments).fetchall()
