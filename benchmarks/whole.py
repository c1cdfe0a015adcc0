"""Measures a complete server from `rmctl apply` to running jobs, against the SQL floor from the same run.

`whole=JOBS` sets the number of jobs per burst (default 1,000). All fleet sizes scale with it.
"""

from __future__ import annotations

from collections.abc import Iterator
from statistics import mean, median

from benchmarks import lost, one_thread
from benchmarks.floor import Floor, measure_floor
from benchmarks.results import BenchmarkResult
from benchmarks.served import Burst, Restart, run_in_subprocess, served
from rmctl.controllers.kinds.node.phases import HEALTHY_POLL_SECONDS

ROUNDS = 3
SMALL_VCPU, VCPU = 1.0, 6.0
"""Node sizes that fit 10 and 60 jobs."""
GROWTH = 10


def measure(jobs: int = 1000) -> Iterator[BenchmarkResult]:
    floor = measure_floor()
    text = f"{floor.rate:.0f} jobs/s, {floor.cpu_seconds * 1000:.2f} ms and {floor.statements:.0f} statements per job"
    yield BenchmarkResult("SQL floor", text, "", None)
    yield from one_thread.measure(jobs)
    few, many = max(jobs // 10, 1), 5 * jobs
    yield from _rates(run_in_subprocess(_bursts, many, VCPU, jobs), many, floor)
    usual = run_in_subprocess(_bursts, few, VCPU, jobs)
    yield from _rates(usual, few, floor)
    grown = run_in_subprocess(_bursts, few, GROWTH * VCPU, GROWTH * jobs, 1)
    around = (usual, run_in_subprocess(_bursts, few, VCPU, jobs))
    placed = mean(burst.placed for burst in around) / grown.placed
    running = mean(burst.running for burst in around) / grown.running
    text = f"placed {placed:.2f} ×, running {running:.2f} × slower; {grown.cpu_seconds * 1000:.2f} ms per job"
    yield BenchmarkResult(f"{GROWTH} × jobs and node size", text, "≤ 1.1 × slower", max(placed, running) <= 1.1)
    text = f"{usual.first_seconds:.1f} s with {jobs:,} jobs, {grown.first_seconds:.1f} s with {GROWTH * jobs:,}"
    yield BenchmarkResult("created → first job running", text, "", None)
    yield from run_in_subprocess(_idle, jobs, GROWTH * jobs)
    yield from lost.measure()


async def _bursts(nodes: int, vcpu: float, jobs: int, rounds: int = ROUNDS) -> Burst:
    """Return the medians of `rounds` bursts against one server."""
    async with served(nodes, vcpu) as server:
        bursts = [await server.burst(jobs) for _ in range(rounds)]
    return Burst(*map(median, zip(*bursts, strict=True)))


def _rates(burst: Burst, nodes: int, floor: Floor) -> Iterator[BenchmarkResult]:
    for name, rate, goal in (("placed", burst.placed, 1000), ("running", burst.running, 500)):
        text = f"{rate:.0f}/s on {nodes:,} nodes, {rate / floor.rate:.2f} × the floor"
        yield BenchmarkResult(f"created → {name}", text, f"≥ {goal:,}/s", rate >= goal)
    ms_per_job = burst.cpu_seconds * 1000
    text = f"{ms_per_job:.2f} ms per job on {nodes:,} nodes, {burst.cpu_seconds / floor.cpu_seconds:.1f} × the floor"
    yield BenchmarkResult("CPU time", text, "≤ 1.5 ms", ms_per_job <= 1.5)
    text = f"{burst.loop_seconds * 1000:.2f} ms in the event loop, {burst.kernel_seconds * 1000:.2f} ms in the kernel"
    yield BenchmarkResult("  of which", text, "", None)


async def _idle(nodes: int, jobs: int) -> list[BenchmarkResult]:
    """Measure an idle server, for long enough to include every node's periodic reconcile."""
    async with served(nodes, SMALL_VCPU, jobs=jobs) as server:
        idle = await server.idle(HEALTHY_POLL_SECONDS)
        memory = server.process.memory_info().rss / 2**20
        restarts = [await server.restart() for _ in range(ROUNDS)]
    restart = Restart(*map(median, zip(*restarts, strict=True)))
    fleet = f"{jobs:,} jobs on {nodes:,} nodes"
    recovery = f"{restart.adopted:.1f} s; ready after {restart.ready:.1f} s, CPU time {restart.cpu_seconds:.1f} s"
    return [
        BenchmarkResult("idle", f"{idle:.1%} of a core, {fleet}", "≤ 5 %", idle <= 0.05),
        BenchmarkResult("memory", f"{memory:.0f} MiB, {fleet}", "", None),
        BenchmarkResult("killed → all adopted", recovery, "≤ 5 s", restart.adopted <= 5),
    ]
