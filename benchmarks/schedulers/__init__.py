"""Compares rmctl with Nomad, HyperQueue, xargs and Slurm on the same work, in one run.

`RMCTL_PEER_PROGRAMS` is a directory that contains `nomad`. `RMCTL_PEERS` is the path of a Python that has the
`hyperqueue` package. A peer that is not named is skipped. `schedulers=ROUNDS` sets the number of rounds (default 3).
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import partial

from benchmarks.results import Result
from benchmarks.schedulers import sbatch
from benchmarks.schedulers.comparison import ROUNDS, Row, compare, number, run_alternately
from benchmarks.schedulers.sandbox import run_isolated

MAX_GROWTH = 1.2


ROWS = {
    "processes": (
        Row("first", "one job → first instruction", "ms", 5),
        Row("true.seconds", "200 × true → completed", "s", 6),
        Row("true.cpu", "  CPU time per job", "ms", 6),
        Row("sleep.seconds", "200 × sleep → running", "s"),
        Row("job.memory", "memory per running job", "MiB", 30),
        Row("stop.seconds", "stop and delete 200", "s", 2),
        Row("drain.seconds", "drain 50", "s", 3),
        Row("list", "list 200 jobs", "ms", 1),
        Row("ready", "server start → ready", "s", 1.5),
        Row("server.memory", "idle server", "MiB"),
        Row("agent.memory", "idle agent", "MiB"),
    ),
    "control-plane": (
        Row("batch.seconds", "1,000 placed, one request", "s", 1.5),
        Row("singly.seconds", "1,000 placed, a request each", "s", 1),
        Row("delete.seconds", "1,000 deleted", "s", 0.5),
        Row("array.seconds", "an array of 1,000 placed", "s", 5),
    ),
    "tasks": (
        Row("tasks.seconds", "2,000 tasks on two slots", "s", 1, "hyperqueue"),
        Row("tasks.cpu", "  CPU time per task", "ms", 1, "hyperqueue"),
        Row("tasks.seconds", "2,000 tasks on two slots", "s", 0.5, "xargs"),
        Row("tasks.cpu", "  CPU time per task", "ms", 0.5, "xargs"),
    ),
}


def measure(rounds: int = ROUNDS) -> Iterator[Result]:
    for scenario, rows in ROWS.items():
        systems = ["rmctl", *filter(_is_available, dict.fromkeys(row.peer for row in rows))]
        medians = run_alternately(partial(run_isolated, scenario), systems, rounds)
        yield from (compare(row, medians) for row in rows)
    yield from _growth()
    yield from sbatch.measure(rounds)


def _growth() -> Iterator[Result]:
    """Compare an array of 100,000 tasks with one of 10,000, in a single round."""
    small, large = (run_isolated("tasks", "rmctl", scale) for scale in (5, 50))
    for name, unit, before, after in (
        ("10,000 → 100,000 tasks", "ms per task", small["tasks.seconds"] / 10, large["tasks.seconds"] / 100),
        ("  server memory", "MiB", small["server.memory"], large["server.memory"]),
    ):
        text = f"{number(before)} → {number(after)} {unit}, {after / before:.2f} ×"
        yield Result(name, text, f"≤ {MAX_GROWTH} ×", after / before <= MAX_GROWTH)


def _is_available(peer: str) -> bool:
    variable = {"nomad": "RMCTL_PEER_PROGRAMS", "hyperqueue": "RMCTL_PEERS"}.get(peer)
    return variable is None or variable in os.environ
