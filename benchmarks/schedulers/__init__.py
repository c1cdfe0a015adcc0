"""Compares rmctl with Nomad, HyperQueue, xargs and Slurm on the same work, in one run.

`RMCTL_PEER_PROGRAMS` is a directory that contains `nomad`. `RMCTL_PEERS` is the path of a Python that has the
`hyperqueue` package. A peer that is not named is skipped. `schedulers=ROUNDS` sets the number of rounds (default 3).
"""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks.results import BenchmarkResult
from benchmarks.schedulers import against_nomad, sbatch, tasks
from benchmarks.schedulers.comparison import ROUNDS


def measure(rounds: int = ROUNDS) -> Iterator[BenchmarkResult]:
    for part in (against_nomad, tasks, sbatch):
        yield from part.measure(rounds)
