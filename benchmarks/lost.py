"""The time from the loss of a node until its hundred jobs run on other nodes."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median

from benchmarks.figures import Figure
from benchmarks.served import run_apart, served

NODES, BUNDLES, JOBS = 10, 10, 10
VCPU = 11.0
"""All jobs fit on one node, and the placer fills the fullest node first."""
ROUNDS = 3
GOAL_SECONDS = 1.0
DISCONNECT = {"silentSeconds": 3, "lostSeconds": 5}


def measure() -> Iterator[Figure]:
    took = [run_apart(_round) for _ in range(ROUNDS)]
    half, worst = median(took), max(took)
    text = f"p50 {half:.2f} s of {ROUNDS}, worst {worst:.2f} s; {BUNDLES * JOBS} jobs, {NODES} nodes"
    yield Figure("lost node → elsewhere", text, f"≤ {GOAL_SECONDS:g} s", half <= GOAL_SECONDS)


async def _round() -> float:
    """The seconds from the time when the node counts as lost until all its jobs run again."""
    async with served(NODES, VCPU, DISCONNECT) as server:
        await server.burst(BUNDLES * JOBS, in_bundle=JOBS)
        return await server.lose_node()
