"""Compares rmctl with Nomad, HyperQueue, xargs and Slurm on the same work, in one run.

`RMCTL_PEER_PROGRAMS` is a directory that contains `nomad`. `RMCTL_PEERS` is the path of a Python that has the
`hyperqueue` package. A peer that is not named is skipped. `schedulers=ROUNDS` sets the number of rounds (default 3).
"""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks.results import BenchmarkResult
from benchmarks.schedulers import against_nomad, sbatch
from benchmarks.schedulers.comparison import ROUNDS, ComparisonRow, compare_scenario, number
from benchmarks.schedulers.sandbox import run_isolated

MAX_GROWTH = 1.2
TASK_ROWS = (
    ComparisonRow("tasks.seconds", "2,000 tasks on two slots", "s", 1, "hyperqueue"),
    ComparisonRow("tasks.cpu", "  CPU time per task", "ms", 1, "hyperqueue"),
    ComparisonRow("tasks.seconds", "2,000 tasks on two slots", "s", 0.5, "xargs"),
    ComparisonRow("tasks.cpu", "  CPU time per task", "ms", 0.5, "xargs"),
)


def measure(rounds: int = ROUNDS) -> Iterator[BenchmarkResult]:
    yield from against_nomad.measure(rounds)
    yield from compare_scenario("tasks", TASK_ROWS, rounds)
    yield from _growth()
    yield from sbatch.measure(rounds)


def _growth() -> Iterator[BenchmarkResult]:
    """Compare an array of 100,000 tasks with one of 10,000, in a single round."""
    small, large = (run_isolated("tasks", "rmctl", scale) for scale in (5, 50))
    for name, unit, before, after in (
        ("10,000 → 100,000 tasks", "ms per task", small["tasks.seconds"] / 10, large["tasks.seconds"] / 100),
        ("  server memory", "MiB", small["server.memory"], large["server.memory"]),
    ):
        text = f"{number(before)} → {number(after)} {unit}, {after / before:.2f} ×"
        yield BenchmarkResult(name, text, f"≤ {MAX_GROWTH} ×", after / before <= MAX_GROWTH)
