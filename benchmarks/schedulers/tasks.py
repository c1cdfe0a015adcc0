"""Compares an array of short tasks with HyperQueue and xargs, and with a larger array."""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks.results import BenchmarkResult
from benchmarks.schedulers.comparison import ROUNDS, ComparisonRow, compare_scenario, number
from benchmarks.schedulers.sandbox import run_isolated

MAX_GROWTH = 1.2
ROWS = (
    ComparisonRow("tasks.seconds", "2,000 `true` tasks on two slots", "s", 1, "hyperqueue"),
    ComparisonRow("tasks.cpu", "CPU time per task", "ms", 1, "hyperqueue"),
    ComparisonRow("tasks.seconds", "2,000 tasks, against `xargs`", "s", 0.5, "xargs"),
    ComparisonRow("tasks.cpu", "CPU time per task, against `xargs`", "ms", 0.5, "xargs"),
)


def measure(rounds: int = ROUNDS) -> Iterator[BenchmarkResult]:
    yield from compare_scenario("tasks", ROWS, rounds)
    yield from _growth()


def _growth() -> Iterator[BenchmarkResult]:
    """Compare an array of 100,000 tasks with one of 10,000, in a single round."""
    small, large = (run_isolated("tasks", "rmctl", scale) for scale in (5, 50))
    for name, unit, before, after in (
        ("from 10,000 to 100,000 tasks", "ms per task", small["tasks.seconds"] / 10, large["tasks.seconds"] / 100),
        ("the server's memory for those tasks", "MiB", small["server.memory"], large["server.memory"]),
    ):
        text = f"{number(before)} → {number(after)} {unit}, {after / before:.2f} ×"
        yield BenchmarkResult(name, text, f"≤ {MAX_GROWTH} ×", after / before <= MAX_GROWTH)
