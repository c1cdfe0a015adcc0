"""Measures controllers that own resources. `controllers=N` scales each part to N owners, and runs only one round."""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks.controllers import against_kopf, growth, job_starts
from benchmarks.controllers.runs import OWNERS
from benchmarks.results import BenchmarkResult


def measure(owners: int = OWNERS) -> Iterator[BenchmarkResult]:
    for part in (against_kopf, growth, job_starts):
        yield from part.measure(owners)
