"""Compares this checkout with the previous release. `schedulers.against_release=ROUNDS` sets the number of rounds.

`RMCTL_BASELINE` names another release or a commit to compare with.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import partial

from benchmarks.results import BenchmarkResult
from benchmarks.schedulers import against_nomad, tasks
from benchmarks.schedulers.comparison import ROUNDS, ComparisonRow, compare, run_alternately
from benchmarks.schedulers.sandbox import ROOT, compiled_tree, run_isolated
from tests.compatibility.releases import PREVIOUS

MAX_SLOWDOWN = 1.05
ROWS = {
    "members": (
        ComparisonRow("start.server", "server CPU per member started", "ms"),
        ComparisonRow("delete.server", "server CPU per member deleted", "ms"),
    ),
    **against_nomad.ROWS,
    "tasks": tuple(row for row in tasks.ROWS if row.peer == "xargs"),
}


def measure(rounds: int = ROUNDS) -> Iterator[BenchmarkResult]:
    baseline = os.environ.get("RMCTL_BASELINE", PREVIOUS)
    for scenario, rows in ROWS.items():
        samples = run_alternately(partial(_run, scenario), ["rmctl", baseline], rounds)
        for row in rows:
            yield compare(row._replace(peer=baseline, goal=round(1 / MAX_SLOWDOWN, 3)), samples)


def _run(scenario: str, system: str) -> dict[str, float]:
    return run_isolated(scenario, "rmctl", tree=ROOT if system == "rmctl" else compiled_tree(system))
