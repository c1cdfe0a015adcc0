"""A whole server, from `rmctl apply` to running jobs, beside the SQL floor of the same run.

`whole=JOBS` sets the jobs of a burst, 1,000 by default. All fleets grow and shrink with it.
"""

from __future__ import annotations

from collections.abc import Iterator
from statistics import mean, median

from benchmarks import lost, one_thread
from benchmarks.figures import Figure
from benchmarks.floor import Floor, measure_floor
from benchmarks.served import Burst, Restart, run_apart, served
from rmctl.controllers.kinds.node.lifecycle import REST_SECONDS

ROUNDS = 3
SMALL_VCPU, VCPU = 1.0, 6.0
"""Nodes with room for 10 jobs, and for 60."""
GROWTH = 10


def measure(jobs: int = 1000) -> Iterator[Figure]:
    floor = measure_floor()
    text = f"{floor.rate:.0f} jobs/s, {floor.busy_seconds * 1000:.2f} ms and {floor.statements:.0f} statements a job"
    yield Figure("SQL floor", text, "", None)
    yield from one_thread.measure(jobs)
    few, many = max(jobs // 10, 1), 5 * jobs
    yield from _rates(run_apart(_bursts, many, VCPU, jobs), many, floor)
    usual = run_apart(_bursts, few, VCPU, jobs)
    yield from _rates(usual, few, floor)
    grown = run_apart(_bursts, few, GROWTH * VCPU, GROWTH * jobs, 1)
    around = (usual, run_apart(_bursts, few, VCPU, jobs))
    placed = mean(one.placed for one in around) / grown.placed
    running = mean(one.running for one in around) / grown.running
    text = f"placed {placed:.2f} ×, running {running:.2f} × slower; {grown.busy_seconds * 1000:.2f} ms a job"
    yield Figure(f"{GROWTH} × jobs, and a node", text, "≤ 1.1 × slower", max(placed, running) <= 1.1)
    text = f"{usual.first_seconds:.1f} s with {jobs:,} jobs, {grown.first_seconds:.1f} s with {GROWTH * jobs:,}"
    yield Figure("created → first runs", text, "", None)
    yield from run_apart(_at_rest, jobs, GROWTH * jobs)
    yield from lost.measure()


async def _bursts(nodes: int, vcpu: float, jobs: int, rounds: int = ROUNDS) -> Burst:
    """The medians of some bursts at one server."""
    async with served(nodes, vcpu) as server:
        bursts = [await server.burst(jobs) for _ in range(rounds)]
    return Burst(*map(median, zip(*bursts, strict=True)))


def _rates(burst: Burst, nodes: int, floor: Floor) -> Iterator[Figure]:
    for name, rate, goal in (("placed", burst.placed, 1000), ("running", burst.running, 500)):
        text = f"{rate:.0f}/s on {nodes:,} nodes, {rate / floor.rate:.2f} × the floor"
        yield Figure(f"created → {name}", text, f"≥ {goal:,}/s", rate >= goal)
    each = burst.busy_seconds * 1000
    text = f"{each:.2f} ms a job on {nodes:,} nodes, {burst.busy_seconds / floor.busy_seconds:.1f} × the floor"
    yield Figure("processor time", text, "≤ 1.5 ms", each <= 1.5)
    text = f"{burst.loop_seconds * 1000:.2f} ms in the event loop, {burst.kernel_seconds * 1000:.2f} ms in the kernel"
    yield Figure("  of that", text, "", None)


async def _at_rest(nodes: int, jobs: int) -> list[Figure]:
    """The idle time is so long that each node has its periodic pass in it."""
    async with served(nodes, SMALL_VCPU, jobs=jobs) as server:
        idle = await server.idle(REST_SECONDS)
        memory = server.process.memory_info().rss / 2**20
        restarts = [await server.restart() for _ in range(ROUNDS)]
    restart = Restart(*map(median, zip(*restarts, strict=True)))
    fleet = f"{jobs:,} jobs on {nodes:,} nodes"
    back = f"{restart.adopted:.1f} s; ready after {restart.ready:.1f} s, processor time {restart.busy_seconds:.1f} s"
    return [
        Figure("idle", f"{idle:.1%} of a core, {fleet}", "≤ 5 %", idle <= 0.05),
        Figure("memory", f"{memory:.0f} MiB, {fleet}", "", None),
        Figure("killed → all adopted", back, "≤ 5 s", restart.adopted <= 5),
    ]
