"""Runs many short jobs through a real server, and checks that nothing is lost, repeated or leaked.

    ./dev suite soak agent --jobs 10000     one real agent, which is killed with SIGKILL every 30 seconds
    ./dev suite soak server --jobs 20000    simulated agents; measures the server's memory

Prints a line per tranche, and exits 1 on a violation.
"""

from __future__ import annotations

import argparse
import asyncio
import sqlite3
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import closing
from pathlib import Path
from statistics import median
from typing import NamedTuple

import httpx2
import psutil

from rmctl.api.proto import agent_pb2 as wire
from tests.support.builders import a_bundle, a_job_entry
from tests.support.fake_agents import prepare_directory
from tests.support.fake_workers import Worker, Workers
from tests.support.fleet import Fleet, a_fleet

BUNDLES = "http://localhost/apis/rmctl/v1/namespaces/default/bundles"
COMPLETED = """
    SELECT name FROM resources
    WHERE kind = 'bundle' AND deletion_timestamp IS NULL AND json_extract(status, '$.jobs.completed') = 1
"""
NODE = "soak"
MIB = 1024 * 1024
POLL_SECONDS = 0.1
STALL_SECONDS = 180
MAX_AGENT_GROWTH_MIB = 10
MAX_AGENT_CPU_RATIO = 1.5
MAX_SERVER_GROWTH_KIB_PER_JOB = 1
SERVER_NOISE_MIB = 4
SERVER_WARM_UP_JOBS = 8000
"""The number of jobs that it takes to fill the server's bounded caches."""


class Stalled(Exception):
    """No bundle has been removed for STALL_SECONDS."""


class Tranche(NamedTuple):
    """`jobs` is cumulative. `cpu_ms` is per job."""

    jobs: int
    memory_mib: float
    cpu_ms: float


class Meter:
    """Measures the CPU time and peak RSS of a process across restarts, excluding its children."""

    def __init__(self, pid: int) -> None:
        self._process = psutil.Process(pid)
        self._seen = sum(self._process.cpu_times()[:2])
        self._peak_bytes = 0
        self._cpu_seconds = 0.0

    def follow(self, pid: int) -> None:
        self._process, self._seen = psutil.Process(pid), 0.0

    def sample(self) -> None:
        try:
            total, resident = sum(self._process.cpu_times()[:2]), self._process.memory_info().rss
        except psutil.NoSuchProcess:
            return
        self._cpu_seconds += total - self._seen
        self._seen, self._peak_bytes = total, max(self._peak_bytes, resident)

    def take(self) -> tuple[float, float]:
        """Peak MiB and CPU seconds since the last call."""
        taken = self._peak_bytes / MIB, self._cpu_seconds
        self._peak_bytes, self._cpu_seconds = 0, 0.0
        return taken


class Completing(Worker):
    """A simulated agent whose jobs each write one line and exit with code 0."""

    def _start(self, effect: str, start: wire.Start) -> None:
        super()._start(effect, start)
        tail = wire.LogTail(
            job_uid=start.job_uid, instance_id=start.instance_id, attempt=start.attempt, bytes=b"done\n"
        )
        self.send(wire.Up(log_tail=tail))
        self._end(start.instance_id, code=0)
        self._directories.clear()


def main(words: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="./dev suite soak", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("subject", choices=("agent", "server"))
    parser.add_argument("--jobs", type=int, default=10_000)
    parser.add_argument("--tranches", type=int, default=10)
    parser.add_argument("--parallel", type=int, default=50, help="number of bundles that exist at a time")
    parser.add_argument("--kill-seconds", type=float, default=30, help="lifetime of each agent; 0 never kills it")
    options = parser.parse_args(words)
    if not (4 <= options.tranches <= options.jobs and options.parallel > 0):
        parser.error("--tranches must be between 4 and --jobs, and --parallel at least 1")
    with a_fleet() as fleet:
        try:
            violations = asyncio.run((soak_agent if options.subject == "agent" else soak_server)(fleet, options))
        except Stalled as stalled:
            violations = [f"{stalled}\n{fleet.rmctl('get', 'jobs').out}"]
        violations += list_logged_errors(fleet.directory)
    print("\n".join(f"VIOLATION: {violation}" for violation in violations) or "ok")
    return 1 if violations else 0


async def soak_agent(fleet: Fleet, options: argparse.Namespace) -> list[str]:
    fleet.server()
    flags = ("--capacity", str(options.parallel), "--engine", "none")
    agent = fleet.agent(NODE, *flags).popen
    meter, runs, data = Meter(agent.pid), fleet.directory / "runs", fleet.directory / "agents" / NODE
    kills, tranches, violations = 0, [], []

    async def kill_repeatedly() -> None:
        nonlocal agent, kills
        while options.kill_seconds:
            await asyncio.sleep(options.kill_seconds)
            if agent.poll() is not None:
                violations.append(f"the agent exited unexpectedly with code {agent.returncode}")
            agent.kill()
            agent.wait()
            kills += 1
            agent = (await asyncio.to_thread(fleet.restart_agent, NODE, *flags)).popen
            meter.follow(agent.pid)

    killer = asyncio.create_task(kill_repeatedly())
    try:
        async for tranche in churn(fleet, options, meter, f"echo $RM_JOB >> {runs}; echo done"):
            tranches.append(tranche)
            print(f"{describe(tranche)}  journal {(data / 'journal').stat().st_size // 1024:5} KiB  {kills} kills")
    finally:
        killer.cancel()
    counts = Counter(line.partition("/")[0] for line in runs.read_text().split())
    violations += [f"b{n} ran {counts[f'b{n}']} times" for n in range(options.jobs) if counts[f"b{n}"] != 1]
    return violations + judge_agent(tranches) + await list_leftovers(data)


async def soak_server(fleet: Fleet, options: argparse.Namespace) -> list[str]:
    names = [f"{NODE}-{number}" for number in range(4)]
    prepare_directory(fleet.directory, names)
    meter, tranches = Meter(fleet.server().popen.pid), []
    workers = Workers(f"unix:{fleet.directory}/agents.sock", {})
    workers.workers = {name: Completing(name, "obeys", options.parallel) for name in names}
    async with workers.running():
        async for tranche in churn(fleet, options, meter, "true"):
            tranches.append(tranche)
            print(describe(tranche))
    starts = sum(worker.starts for worker in workers.workers.values())
    return judge_server(tranches) + ([] if starts == options.jobs else [f"{starts} starts for {options.jobs} jobs"])


async def churn(fleet: Fleet, options: argparse.Namespace, meter: Meter, script: str) -> AsyncIterator[Tranche]:
    """Create bundles, and delete each once it completes. A tranche ends when all are gone. Raises Stalled."""
    entry = a_job_entry(command=["sh", "-c", script], requirements={"requiredCapacity": 0.1})
    spec = a_bundle(entry, pool="default")
    transport = httpx2.AsyncHTTPTransport(uds=str(fleet.directory / "rmctl.sock"))
    created = gone = 0
    with closing(sqlite3.connect(f"{(fleet.directory / 'state.db').as_uri()}?mode=ro", uri=True)) as database:
        async with httpx2.AsyncClient(transport=transport, timeout=STALL_SECONDS) as client:
            for number in range(1, options.tranches + 1):
                first, last, progress_at = created, options.jobs * number // options.tranches, time.monotonic()
                while gone < last:
                    while created < min(last, gone + options.parallel):
                        bundle = {"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": f"b{created}"}}
                        (await client.post(BUNDLES, json=bundle | {"spec": spec})).raise_for_status()
                        created += 1
                    await asyncio.sleep(POLL_SECONDS)
                    meter.sample()
                    for (name,) in database.execute(COMPLETED).fetchall():
                        (await client.delete(f"{BUNDLES}/{name}")).raise_for_status()
                    ((left,),) = database.execute("SELECT count(*) FROM resources WHERE kind = 'bundle'").fetchall()
                    if created - left > gone:
                        gone, progress_at = created - left, time.monotonic()
                    elif time.monotonic() - progress_at > STALL_SECONDS:
                        raise Stalled(f"{left} bundles have not finished within {STALL_SECONDS} s")
                memory_mib, cpu_seconds = meter.take()
                yield Tranche(last, memory_mib, 1000 * cpu_seconds / (last - first))


def describe(tranche: Tranche) -> str:
    return f"{tranche.jobs:6} jobs  {tranche.memory_mib:6.1f} MiB  {tranche.cpu_ms:6.1f} ms of CPU per job"


def judge_agent(tranches: Sequence[Tranche]) -> list[str]:
    """Compare the medians of the first and last thirds of the run."""
    third = max(2, len(tranches) // 3)
    early, late = (Tranche(*map(median, zip(*part, strict=True))) for part in (tranches[:third], tranches[-third:]))
    violations = []
    if late.memory_mib > early.memory_mib + MAX_AGENT_GROWTH_MIB:
        violations.append(f"the agent's memory rose from {early.memory_mib:.1f} to {late.memory_mib:.1f} MiB")
    if late.cpu_ms > early.cpu_ms * MAX_AGENT_CPU_RATIO:
        violations.append(f"the agent's CPU time per job rose from {early.cpu_ms:.1f} to {late.cpu_ms:.1f} ms")
    return violations


def judge_server(tranches: Sequence[Tranche]) -> list[str]:
    """Measure memory growth over the second half of the run, excluding the warm-up."""
    warm = [tranche for tranche in tranches if tranche.jobs >= max(SERVER_WARM_UP_JOBS, tranches[-1].jobs // 2)]
    if len(warm) < 2:
        print(f"memory check skipped: it needs two tranches after the first {SERVER_WARM_UP_JOBS} jobs")
        return []
    jobs, grown_mib = warm[-1].jobs - warm[0].jobs, warm[-1].memory_mib - warm[0].memory_mib
    growth = f"the server's memory changed by {grown_mib:+.1f} MiB over the last {jobs} jobs"
    print(growth)
    return [growth] if grown_mib > SERVER_NOISE_MIB + jobs * MAX_SERVER_GROWTH_KIB_PER_JOB / 1024 else []


async def list_leftovers(data: Path) -> list[str]:
    """List the directories of deleted jobs that the agent did not remove in time."""
    deadline = time.monotonic() + STALL_SECONDS
    while (left := [*(data / "jobs").iterdir(), *(data / "instances").iterdir()]) and time.monotonic() < deadline:  # noqa: ASYNC110
        await asyncio.sleep(POLL_SECONDS)
    return [f"{path.relative_to(data)} was not removed" for path in left]


def list_logged_errors(directory: Path) -> list[str]:
    lines = [(log.name, line) for log in sorted(directory.glob("*.log")) for line in log.read_text().splitlines()]
    return [f"{name}: {line}" for name, line in lines if '"level": "error"' in line or "Traceback" in line]


if __name__ == "__main__":
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    sys.exit(main())
