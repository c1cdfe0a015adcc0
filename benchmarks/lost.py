"""Measures the time from losing a node until its 100 jobs are running on other nodes."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median

from benchmarks.results import BenchmarkResult
from benchmarks.served import run_in_subprocess, served

NODES, BUNDLES, JOBS = 10, 10, 10
VCPU = 11.0
"""All jobs fit on one node, and the placer fills the fullest node first."""
ROUNDS = 3
GOAL_SECONDS = 1.0
DISCONNECT = {"silentSeconds": 3, "lostSeconds": 5}


def measure() -> Iterator[BenchmarkResult]:
    durations = [run_in_subprocess(_round) for _ in range(ROUNDS)]
    seconds = median(durations)
    name = f"restarting {BUNDLES * JOBS} jobs elsewhere once their node is declared lost"
    yield BenchmarkResult(name, f"{seconds:.2f} s", f"≤ {GOAL_SECONDS:g} s", seconds <= GOAL_SECONDS)


async def _round() -> float:
    """Return the seconds from the node being declared lost until all of its jobs are running again."""
    async with served(NODES, VCPU, DISCONNECT) as server:
        await server.burst(BUNDLES * JOBS, in_bundle=JOBS)
        return await server.lose_node()
