"""Compares a controller that owns resources with the same controller on kopf. `controllers=N` uses N owners."""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import partial

from benchmarks.results import BenchmarkResult
from benchmarks.schedulers.comparison import ComparisonRow, compare, number, run_alternately
from benchmarks.schedulers.sandbox import ROOT, run_isolated
from tests.compatibility.releases import unpack

OWNERS = 1000
MAX_IDLE_PERCENT = 3
BASELINE = "0.5.0"
MAX_START_RATIO = 1.03
START_ROUNDS = 3


def measure(owners: int = OWNERS) -> Iterator[BenchmarkResult]:
    run = partial(run_isolated, scale=owners / OWNERS, module=f"{__name__}.scenarios")
    has_kopf = {"RMCTL_PEER_PROGRAMS", "RMCTL_PEERS"} <= os.environ.keys()
    values = run_alternately(partial(run, "owners"), ["rmctl", "kopf"] if has_kopf else ["rmctl"], 1)
    yield compare(ComparisonRow("burst.seconds", f"{owners:,} new owners", "s", 3, "kopf"), values)
    yield compare(ComparisonRow("burst.cpu", "  CPU time per owner", "ms", 3, "kopf"), values)
    yield compare(ComparisonRow("reaction", "child → owner's status", "ms", 1, "kopf"), values)
    idle = compare(ComparisonRow("idle", f"{owners:,} idle owners", "% of a core", peer="kopf"), values)
    yield idle._replace(goal=f"< {MAX_IDLE_PERCENT}%", ok=values["rmctl", "idle"] < MAX_IDLE_PERCENT)

    trees = [str(ROOT), str(unpack(BASELINE))]
    values = run_alternately(partial(run, "starts"), trees, START_ROUNDS if owners >= OWNERS else 1)
    ours, released = (values[tree, "start.server"] for tree in trees)
    text = f"{number(ours)} ms; {BASELINE} {number(released)} ms, {ours / released:.2f} ×"
    goal = f"rmctl ÷ {BASELINE} ≤ {MAX_START_RATIO}"
    yield BenchmarkResult("server CPU time per job start", text, goal, ours / released <= MAX_START_RATIO)
