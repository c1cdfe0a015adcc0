"""Measures rmctl and its peers alternately, and compares the medians of their rounds."""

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
PEER_NAMES = {"nomad": "Nomad", "hyperqueue": "HyperQueue", "slurm": "Slurm"}


class ComparisonRow(NamedTuple):
    """A measurement for which less is better. `goal` is the lowest acceptable value of peer ÷ rmctl."""

    key: str
    name: str
    unit: str
    goal: float | None = None
    peer: str = "nomad"


class Spread(NamedTuple):
    """One measurement over all rounds."""

    median: float
    lowest: float
    highest: float

    def describe(self, unit: str) -> str:
        text = quantity(self.median, unit)
        if self.lowest == self.highest:
            return text
        return f"{text} ({self.describe_range()})"

    def describe_range(self) -> str:
        return f"{number(self.lowest)}–{number(self.highest)}"


Samples = dict[tuple[str, str], Spread]
"""Keyed by system and row."""


def compare_scenario(scenario: str, rows: Sequence[ComparisonRow], rounds: int) -> list[BenchmarkResult]:
    systems = ["rmctl", *filter(_is_available, dict.fromkeys(row.peer for row in rows))]
    samples = run_alternately(partial(run_isolated, scenario), systems, rounds)
    return [compare(row, samples) for row in rows]


def _is_available(peer: str) -> bool:
    variable = {"nomad": "RMCTL_PEER_PROGRAMS", "hyperqueue": "RMCTL_PEERS"}.get(peer)
    return variable is None or variable in os.environ


def run_alternately(run: Callable[[str], dict[str, float]], systems: list[str], rounds: int) -> Samples:
    samples = defaultdict(list)
    for system in systems * rounds:
        for key, value in run(system).items():
            samples[system, key].append(value)
    return {key: Spread(median(values), min(values), max(values)) for key, values in samples.items()}


def compare(row: ComparisonRow, samples: Samples, system: str = "rmctl") -> BenchmarkResult:
    ours, theirs = samples[system, row.key], samples.get((row.peer, row.key))
    text = ours.describe(row.unit)
    if theirs is None:
        return BenchmarkResult(row.name, f"{text}; {row.peer} was not measured")
    ratio = theirs.median / ours.median
    text += f"; {row.peer} {theirs.describe(row.unit)}, {ratio:.2f} ×"
    columns = {
        "rmctl": quantity(ours.median, row.unit),
        "peer": f"{PEER_NAMES.get(row.peer, row.peer)} {quantity(theirs.median, row.unit)}",
        "peer ÷ rmctl": f"{ratio:.0f}" if ratio >= 10 else f"{ratio:#.2g}",
        "ranges": f"{ours.describe_range()}, {theirs.describe_range()}",
    }
    if row.goal is None:
        return BenchmarkResult(row.name, text, columns=columns)
    return BenchmarkResult(row.name, text, f"{row.peer} ÷ rmctl ≥ {row.goal:g}", ratio >= row.goal, columns)


def quantity(value: float, unit: str) -> str:
    return f"{number(value)}%" if unit == "%" else f"{number(value)} {unit}"


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 9.95 else f"{value:#.2g}"
