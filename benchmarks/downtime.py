"""Measures API downtime while a fleet migrates from SQLite to PostgreSQL."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing

from benchmarks.results import BenchmarkResult
from benchmarks.served import fill_directory
from tests.support.fleet import a_fleet
from tests.support.postgres import Postgres


def measure(jobs: int = 1000) -> Iterator[BenchmarkResult]:
    with closing(Postgres()) as database, a_fleet() as fleet:
        fill_directory(fleet.directory, jobs // 10, 16, jobs)
        fleet.server()
        backup, store = fleet.directory / "move.db", ("--store", database.create())
        assert fleet.rmctl("backup", str(backup)).code == 0
        began = time.monotonic()
        assert fleet.rmctl("server", "stop").code == fleet.rmctl("restore", str(backup), *store).code == 0
        assert "ready" in fleet.server(*store).line
        text = f"{time.monotonic() - began:.1f} s with a backup of {backup.stat().st_size / 1e6:.0f} MB"
    yield BenchmarkResult(f"API downtime while {jobs:,} jobs move from SQLite to PostgreSQL", text)
