"""Checks that jobs without an owner do not pay for owners, against the last release that had no subscriptions."""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks.controllers.runs import OWNERS, rounds_for, run, scaled_size
from benchmarks.results import BenchmarkResult
from benchmarks.schedulers.comparison import run_alternately
from benchmarks.schedulers.sandbox import ROOT, compiled_tree

BASELINE = "0.5.0"
MAX_RATIO = 1.03


def measure(owners: int = OWNERS) -> Iterator[BenchmarkResult]:
    trees = {"rmctl": ROOT, BASELINE: compiled_tree(BASELINE)}
    jobs = scaled_size("starts", owners)
    samples = run_alternately(lambda name: run("starts", "rmctl", jobs, trees[name]), list(trees), rounds_for(owners))
    ours, released = (samples[name, "start.server"] for name in trees)
    ratio = ours.median / released.median
    text = f"{ours.describe('ms')}; {BASELINE} {released.describe('ms')}, {ratio:.2f} ×"
    yield BenchmarkResult(
        "server CPU time per job start", text, f"rmctl ÷ {BASELINE} ≤ {MAX_RATIO}", ratio <= MAX_RATIO
    )
