"""Measures rmctl and its peers alternately, and compares their medians."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from statistics import median
from typing import NamedTuple

from benchmarks.results import BenchmarkResult
from benchmarks.schedulers.sandbox import run_isolated

ROUNDS = 3


class ComparisonRow(NamedTuple):
    """A measurement for which less is better. `goal` is the lowest acceptable value of peer ÷ rmctl."""

    key: str
    name: str
    unit: str
    goal: float | None = None
    peer: str = "nomad"


def compare_scenario(scenario: str, rows: Sequence[ComparisonRow], rounds: int) -> list[BenchmarkResult]:
    systems = ["rmctl", *filter(_is_available, dict.fromkeys(row.peer for row in rows))]
    medians = run_alternately(partial(run_isolated, scenario), systems, rounds)
    return [compare(row, medians) for row in rows]


def _is_available(peer: str) -> bool:
    variable = {"nomad": "RMCTL_PEER_PROGRAMS", "hyperqueue": "RMCTL_PEERS"}.get(peer)
    return variable is None or variable in os.environ


def run_alternately(
    run: Callable[[str], dict[str, float]], systems: list[str], rounds: int
) -> dict[tuple[str, str], float]:
    """Return the median of each measurement, keyed by system and row."""
    samples = defaultdict(list)
    for system in systems * rounds:
        for key, value in run(system).items():
            samples[system, key].append(value)
    return {key: median(values) for key, values in samples.items()}


def compare(row: ComparisonRow, medians: dict[tuple[str, str], float]) -> BenchmarkResult:
    ours, theirs = medians["rmctl", row.key], medians.get((row.peer, row.key))
    text = f"{number(ours)} {row.unit}"
    if theirs is None:
        return BenchmarkResult(row.name, f"{text}; {row.peer} was not measured", "", None)
    text += f"; {row.peer} {number(theirs)} {row.unit}, {theirs / ours:.2f} ×"
    if row.goal is None:
        return BenchmarkResult(row.name, text, "", None)
    return BenchmarkResult(row.name, text, f"{row.peer} ÷ rmctl ≥ {row.goal:g}", theirs / ours >= row.goal)


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"
