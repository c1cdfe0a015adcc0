"""Measures a complete server from `rmctl apply` to running jobs, and the cost of its SQL alone.

`whole=JOBS` sets the number of jobs per burst (default 1,000). All fleet sizes scale with it.
"""

from __future__ import annotations

from collections.abc import Iterator
from statistics import mean, median

from benchmarks import lost, one_thread
from benchmarks.floor import measure_floor
from benchmarks.results import BenchmarkResult
from benchmarks.served import Burst, Restart, run_in_subprocess, served
from rmctl.controllers.kinds.node.phases import HEALTHY_POLL_SECONDS

ROUNDS = 3
SMALL_VCPU, VCPU = 1.0, 6.0
"""Node sizes that fit 10 and 60 jobs."""
GROWTH = 10
MAX_GROWTH = 1.1


def measure(jobs: int = 1000) -> Iterator[BenchmarkResult]:
    floor = measure_floor()
    text = f"{floor.rate:.0f} jobs/s, {floor.cpu_seconds * 1000:.2f} ms and {floor.statements:.0f} statements per job"
    yield BenchmarkResult("SQL floor", text)
    yield from one_thread.measure(jobs)
    few, many = max(jobs // 10, 1), 5 * jobs
    yield from _rates(run_in_subprocess(_bursts, many, VCPU, jobs), many)
    usual = run_in_subprocess(_bursts, few, VCPU, jobs)
    yield from _rates(usual, few)
    grown = run_in_subprocess(_bursts, few, GROWTH * VCPU, GROWTH * jobs, 1)
    around = (usual, run_in_subprocess(_bursts, few, VCPU, jobs))
    growth = mean(burst.running for burst in around) / grown.running
    name = f"time per job with {GROWTH} × as many jobs, in total and per node"
    yield BenchmarkResult(name, f"{growth:.2f} ×", f"≤ {MAX_GROWTH} ×", growth <= MAX_GROWTH)
    text = f"{usual.first_seconds:.1f} s for {jobs:,} jobs, {grown.first_seconds:.1f} s for {GROWTH * jobs:,}"
    yield BenchmarkResult("time until the first job is running", text)
    yield from run_in_subprocess(_idle, jobs, GROWTH * jobs)
    yield from lost.measure()


async def _bursts(nodes: int, vcpu: float, jobs: int, rounds: int = ROUNDS) -> Burst:
    """Return the medians of `rounds` bursts against one server."""
    async with served(nodes, vcpu) as server:
        bursts = [await server.burst(jobs) for _ in range(rounds)]
    return Burst(*map(median, zip(*bursts, strict=True)))


def _rates(burst: Burst, nodes: int) -> Iterator[BenchmarkResult]:
    text = f"{burst.running:.0f} per second, with {burst.cpu_seconds * 1000:.1f} ms of CPU time each"
    yield BenchmarkResult(f"jobs started on {nodes:,} nodes", text)
    text = f"{burst.loop_seconds * 1000:.2f} ms in the event loop, {burst.kernel_seconds * 1000:.2f} ms in the kernel"
    yield BenchmarkResult(f"parts of that CPU time on {nodes:,} nodes", text)
    yield BenchmarkResult(f"jobs scheduled and committed on {nodes:,} nodes", f"{burst.placed:.0f} per second")


async def _idle(nodes: int, jobs: int) -> list[BenchmarkResult]:
    """Measure an idle server, for long enough to include every node's periodic reconcile."""
    async with served(nodes, SMALL_VCPU, jobs=jobs) as server:
        idle = await server.idle(HEALTHY_POLL_SECONDS)
        memory = server.process.memory_info().rss / 2**20
        restarts = [await server.restart() for _ in range(ROUNDS)]
    restart = Restart(*map(median, zip(*restarts, strict=True)))
    recovery = f"ready after {restart.ready:.1f} s, all jobs adopted after {restart.adopted:.1f} s"
    return [
        BenchmarkResult(f"idle, with {jobs:,} jobs on {nodes:,} nodes", f"{idle:.1%} of a core, {memory:.0f} MiB"),
        BenchmarkResult("restarting that server after it is killed", recovery),
    ]
