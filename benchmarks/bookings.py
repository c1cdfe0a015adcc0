"""Measures how a booking's CPU time grows with the bookings on its node. `bookings=COUNT` sets their number."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from benchmarks.results import BenchmarkResult, cpu_seconds
from tests.support.booking_series import BookingSeries
from tests.support.cloud_stage import clouds_in
from tests.support.elastic_fleet import elastic_fleet

EARLY = 10
SAMPLES = 9
MAX_RATIO = 3.0


def measure(count: int = 400) -> Iterator[BenchmarkResult]:
    """Two fleets take turns for the bookings around the tenth and the last, so that load affects them equally."""
    with tempfile.TemporaryDirectory() as name:
        directories = [Path(name, part) for part in ("clouds", "early", "late")]
        for directory in directories:
            directory.mkdir()
        with (
            clouds_in(directories[0]) as clouds,
            elastic_fleet(directories[1], clouds) as small,
            elastic_fleet(directories[2], clouds) as large,
        ):
            sides = BookingSeries(small), BookingSeries(large)
            for series, number in zip(sides, (EARLY, count), strict=True):
                while series.count < number - 1 - SAMPLES // 2:
                    series.book()
            rounds = [[cpu_seconds(series.book) for series in sides] for _ in range(SAMPLES)]
    early, late = map(median, zip(*rounds, strict=True))
    measured = f"{late / early:.1f} times booking {EARLY}: {late * 1000:.0f} against {early * 1000:.0f} ms of CPU time"
    yield BenchmarkResult(
        f"booking {count} on a node", measured, f"at most {MAX_RATIO:g} times", late <= MAX_RATIO * early
    )
