"""Measures how quickly pending jobs take up freed capacity. `backlog=JOBS` sets the number of pending jobs."""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks.results import BenchmarkResult
from benchmarks.served import JOB_VCPU, run_in_subprocess, served
from rmctl.controllers.kinds.job.core.decision import LARGE_BACKLOG, RETRY_SECONDS

JOBS_PER_NODE = 200


def measure(jobs: int = 1000) -> Iterator[BenchmarkResult]:
    yield from run_in_subprocess(_run, max(jobs, 2 * JOBS_PER_NODE))


async def _run(jobs: int) -> list[BenchmarkResult]:
    async with served(2, JOBS_PER_NODE * JOB_VCPU) as server:
        await server.rmctl("cordon", "node-1")
        await server.burst(JOBS_PER_NODE)
        await server.add_backlog(jobs)
        uncordon_seconds, _ = await server.free_capacity(JOBS_PER_NODE, "uncordon", "node-1")
        bundles = (f"b{number}" for number in range(JOBS_PER_NODE))
        delete_seconds, cpu_seconds = await server.free_capacity(
            JOBS_PER_NODE, "delete", "--no-wait", "bundle", *bundles
        )
        await server.add_backlog(2 * JOBS_PER_NODE, first=jobs)
        idle = await server.idle(RETRY_SECONDS * max(1.0, jobs / LARGE_BACKLOG))
    return [
        BenchmarkResult(
            "node uncordoned",
            f"{uncordon_seconds:.1f} s until {JOBS_PER_NODE} of {jobs:,} pending jobs are running",
        ),
        BenchmarkResult(
            "jobs deleted one by one",
            f"{delete_seconds:.1f} s for {JOBS_PER_NODE}, {cpu_seconds * 1000:.0f} ms of CPU time per job",
        ),
        BenchmarkResult("idle with a backlog", f"{idle:.1%} of a core for {jobs:,} jobs"),
    ]
