"""Compares this checkout with the previous release. `schedulers.against_release=ROUNDS` sets the number of rounds."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from benchmarks.results import BenchmarkResult
from benchmarks.schedulers import TASK_ROWS, against_nomad
from benchmarks.schedulers.comparison import ROUNDS, ComparisonRow, compare, run_alternately
from benchmarks.schedulers.sandbox import ROOT, run_isolated
from tests.compatibility.releases import PREVIOUS, unpack

MAX_SLOWDOWN = 1.05
ROWS = {
    "members": (
        ComparisonRow("start.server", "server CPU per member started", "ms"),
        ComparisonRow("delete.server", "server CPU per member deleted", "ms"),
    ),
    **against_nomad.ROWS,
    "tasks": tuple(row for row in TASK_ROWS if row.peer == "xargs"),
}


def measure(rounds: int = ROUNDS) -> Iterator[BenchmarkResult]:
    for scenario, rows in ROWS.items():
        medians = run_alternately(partial(_run, scenario), ["rmctl", PREVIOUS], rounds)
        for row in rows:
            yield compare(row._replace(peer=PREVIOUS, goal=round(1 / MAX_SLOWDOWN, 3)), medians)


def _run(scenario: str, system: str) -> dict[str, float]:
    return run_isolated(scenario, "rmctl", tree=ROOT if system == "rmctl" else unpack(system))
