"""The rows that compare rmctl with kopf, each with and without `derive_ready=True`."""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import partial

from benchmarks.controllers.runs import DERIVED, OWNERS, WIDE_CHILDREN, rounds_for, run, scaled_size
from benchmarks.results import BenchmarkResult
from benchmarks.schedulers.comparison import ComparisonRow, Samples, compare, run_alternately

MAX_IDLE_PERCENT = 3
Row = partial(ComparisonRow, peer="kopf")
ROWS = {
    "single": (
        Row("create.seconds", "{count:,} new owners of one inert child", "s"),
        Row("create.cpu", "CPU time per owner of one child", "ms", 2),
        Row("reaction", "from a child's change to its owner's status", "ms", 1),
        Row("idle", "{count:,} idle owners, share of a core", "%"),
    ),
    "wide": (
        Row("create.seconds", f"{{count:,}} new owners of {WIDE_CHILDREN} inert children", "s"),
        Row("create.cpu", f"CPU time per owner of {WIDE_CHILDREN} children", "ms"),
        Row("change.seconds", "changing all of those children", "s"),
        Row("change.cpu", "CPU time per changed owner", "ms"),
    ),
    "nested": (
        Row("create.seconds", "{count:,} new owners that wait for a custom child", "s", 1.5),
        Row("create.cpu", "CPU time per waiting owner", "ms", 1.5),
    ),
}


def measure(owners: int = OWNERS) -> Iterator[BenchmarkResult]:
    systems = ["rmctl", DERIVED]
    if {"RMCTL_PEER_PROGRAMS", "RMCTL_PEERS"} <= os.environ.keys():
        systems.append("kopf")
    for scenario, rows in ROWS.items():
        count = scaled_size(scenario, owners)
        samples = run_alternately(partial(run, scenario, count=count), systems, rounds_for(owners))
        for row in rows:
            name = row.name.format(count=count)
            yield _judge(row._replace(name=name), samples, "rmctl")
            yield _judge(row._replace(name=f"{name}, with `{DERIVED}`"), samples, DERIVED)


def _judge(row: ComparisonRow, samples: Samples, system: str) -> BenchmarkResult:
    result = compare(row, samples, system)
    if row.key != "idle":
        return result
    is_met = samples[system, row.key].median < MAX_IDLE_PERCENT
    return result._replace(goal=f"< {MAX_IDLE_PERCENT}% of a core", ok=is_met)
