"""Measures a server with 1,000 nodes, 6,000 jobs and 200 routes through deploys, drains, a lost zone and a restart."""

from __future__ import annotations

import math
from collections.abc import Iterator
from statistics import median

from benchmarks.results import BenchmarkResult, percentile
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
    yield _figure("starting all jobs", f"{measured.fill:.0f} s, with {measured.fill_cpu:.0f} s of CPU time")
    cpu, seconds = measured.run_cpu, measured.run
    yield _figure("server CPU time", f"{cpu:.0f} s in {seconds:.0f} s, {cpu / seconds:.0%} of a core")
    fifth = math.ceil(len(measured.memory_mib) / 5)
    early, late = median(measured.memory_mib[:fifth]), median(measured.memory_mib[-fifth:])
    memory = f"peak {measured.peak_mib:.0f} MiB; early {early:.0f}, late {late:.0f}"
    yield BenchmarkResult("server memory", memory, f"≤ {GOAL_MIB} MiB", measured.peak_mib <= GOAL_MIB)
    for name, durations in sorted(measured.requests.items()):
        yield _figure(name, _distribution(durations))
    # An agent's timeout runs from the previous acknowledgement, which was one interval earlier.
    heartbeat, limit = measured.slowest_heartbeat, AGENT_TIMEOUT_SECONDS - HEARTBEAT_SECONDS
    yield BenchmarkResult("heartbeat → acknowledged", f"slowest {heartbeat:.2f} s", f"< {limit:g} s", heartbeat < limit)
    yield _completion("drain → jobs moved", _distribution(measured.drains), max(measured.drains))
    silence, loss = measured.recovery_from_silence, measured.recovery_from_loss
    recovery = f"{silence:.1f} s from the silence, {loss:.1f} s from the loss; {measured.zone_jobs} jobs"
    yield _completion("lost zone → recovered", recovery, silence)
    yield _completion("zone back → old jobs stopped", f"{measured.zone_cleanup:.1f} s", measured.zone_cleanup)
    restart = f"down for {measured.downtime:.1f} s, all nodes back after {measured.reconnection:.1f} s"
    yield _figure("server killed", restart)
    for name, cases in measured.violations.items():
        yield BenchmarkResult(name, f"{len(cases)}: {', '.join(cases[:3])}" if cases else "0", "0", not cases)


def _figure(name: str, text: str) -> BenchmarkResult:
    return BenchmarkResult(name, text, "", None)


def _completion(name: str, text: str, seconds: float) -> BenchmarkResult:
    return BenchmarkResult(name, text, "completes", math.isfinite(seconds))


def _distribution(seconds: list[float]) -> str:
    p50, p99 = median(seconds), percentile(seconds, 0.99)
    return f"p50 {p50:.3f} s, p99 {p99:.2f} s, slowest {max(seconds):.2f} s of {len(seconds)}"
