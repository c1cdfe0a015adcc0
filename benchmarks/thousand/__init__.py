"""Measures a server with 1,000 nodes, 6,000 jobs and 200 routes through deploys, drains, a lost zone and a restart."""

from __future__ import annotations

import math
from collections.abc import Iterator
from statistics import median

from benchmarks.results import BenchmarkResult
from benchmarks.served import run_in_subprocess
from benchmarks.thousand.scenario import Measurements, run
from rmctl.agent.server.session import MAX_MISSED_HEARTBEATS
from tests.support.fake_agents import HEARTBEAT_SECONDS

NODES = 1000
GOAL_MIB = 1024
"""The memory that the manual recommends for this size."""
AGENT_TIMEOUT_SECONDS = MAX_MISSED_HEARTBEATS * HEARTBEAT_SECONDS


def measure(minutes: int = 30) -> Iterator[BenchmarkResult]:
    return report(run_in_subprocess(run, NODES, minutes * 60))


def report(measured: Measurements) -> Iterator[BenchmarkResult]:
    yield BenchmarkResult("starting all jobs", f"{measured.fill:.0f} s, with {measured.fill_cpu:.0f} s of CPU time")
    load = measured.run_cpu / measured.run
    yield BenchmarkResult("a busy server with 1,000 nodes and 6,000 jobs", f"{load:.0%} of a core")
    peak = measured.peak_mib
    yield BenchmarkResult("its peak memory", f"{peak:.0f} MiB", f"≤ {GOAL_MIB} MiB", peak <= GOAL_MIB)
    fifth = math.ceil(len(measured.memory_mib) / 5)
    early, late = median(measured.memory_mib[:fifth]), median(measured.memory_mib[-fifth:])
    yield BenchmarkResult("its memory early and late in the run", f"{early:.0f} and {late:.0f} MiB")
    for name, durations in sorted(measured.requests.items()):
        yield BenchmarkResult(name, _distribution(durations))
    # An agent's timeout runs from the previous acknowledgement, which was one interval earlier.
    heartbeat, limit = measured.slowest_heartbeat, AGENT_TIMEOUT_SECONDS - HEARTBEAT_SECONDS
    yield BenchmarkResult("the slowest heartbeat", f"{heartbeat:.2f} s", f"< {limit:g} s", heartbeat < limit)
    yield _completion("a drain, until its jobs have moved", _distribution(measured.drains), max(measured.drains))
    silence, loss = measured.recovery_from_silence, measured.recovery_from_loss
    recovery = f"{measured.zone_jobs} jobs, {silence:.0f} s after its silence and {loss:.0f} s after its loss"
    yield _completion("recovering the lost zone", recovery, silence)
    cleanup = measured.zone_cleanup
    yield _completion("stopping its old jobs when it returns", f"{cleanup:.1f} s", cleanup)
    restart = f"down for {measured.downtime:.1f} s, all nodes back after {measured.reconnection:.1f} s"
    yield BenchmarkResult("restarting the killed server", restart)
    for name, cases in measured.violations.items():
        yield BenchmarkResult(name, f"{len(cases)}: {', '.join(cases[:3])}" if cases else "0", "0", not cases)


def _completion(name: str, text: str, seconds: float) -> BenchmarkResult:
    return BenchmarkResult(name, text, "completes", math.isfinite(seconds))


def _distribution(seconds: list[float]) -> str:
    return f"{median(seconds):.2f} s in the median of {len(seconds):,}, {max(seconds):.1f} s at worst"
