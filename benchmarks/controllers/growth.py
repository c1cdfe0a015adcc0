"""Compares the cost per new owner in a burst with that in a burst ten times as large."""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks.controllers.runs import OWNERS, rounds_for, run
from benchmarks.results import BenchmarkResult
from benchmarks.schedulers.comparison import run_alternately

FACTOR = 10
MAX_GROWTH = 1.2


def measure(owners: int = OWNERS) -> Iterator[BenchmarkResult]:
    sizes = [str(owners), str(owners * FACTOR)]
    samples = run_alternately(_cost_per_owner, sizes, rounds_for(owners))
    for key, name in (("wall", f"{owners:,} → {owners * FACTOR:,} owners, each"), ("cpu", "  CPU time per owner")):
        small, large = (samples[size, key] for size in sizes)
        ratio = large.median / small.median
        text = f"{small.describe('ms')} → {large.describe('ms')}, {ratio:.2f} ×"
        yield BenchmarkResult(name, text, f"≤ {MAX_GROWTH} ×", ratio <= MAX_GROWTH)


def _cost_per_owner(size: str) -> dict[str, float]:
    values = run("burst", "rmctl", int(size))
    return {"wall": values["create.seconds"] / int(size) * 1000, "cpu": values["create.cpu"]}
