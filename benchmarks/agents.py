"""Measures a server with many agents: memory, CPU time, heartbeat rate, and reconnects after a restart.

`RM_BENCH_AGENTS` is the number of agents, 1,000 by default.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import httpx2
import psutil
from grpc import aio

from benchmarks.results import BenchmarkResult
from rmctl.agent.server.connection import OPTIONS
from rmctl.agent.server.session import until_heartbeat
from rmctl.api.agents import service
from rmctl.api.proto import agent_pb2 as wire
from tests.support.fake_agents import HEARTBEAT_SECONDS, FakeAgents, prepare_directory

AGENTS = int(os.environ.get("RM_BENCH_AGENTS", "1000"))
SETTLE_SECONDS = 8.0
IDLE_SECONDS = 10.0
BURST_SECONDS = 4.0
ROUNDS = 3
DOWNTIME_SECONDS = float(os.environ.get("RM_BENCH_AWAY", "20"))
MAX_SHARE_PER_SECOND = 0.15
ECHO = """
import asyncio, grpc, json, sys
from grpc import aio
async def echo(requests, context):
    async for data in requests:
        await context.write(data)
async def serve():
    server = aio.server(options=json.loads(sys.argv[2]))
    handler = grpc.stream_stream_rpc_method_handler(echo)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("Echo", {"Session": handler}),))
    server.add_insecure_port(sys.argv[1])
    await server.start()
    print("echo ready", flush=True)
    await server.wait_for_termination()
asyncio.run(serve())
"""


class ReadyProcess:
    """A subprocess. The constructor blocks until it reports that it is ready."""

    def __init__(self, *args: str) -> None:
        self._popen = subprocess.Popen(
            [sys.executable, *args], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
        )
        assert self._popen.stdout is not None
        line = self._popen.stdout.readline()
        assert "ready" in line, line
        self.process = psutil.Process(self._popen.pid)

    @property
    def memory(self) -> int:
        return int(self.process.memory_info().rss)

    @property
    def cpu_seconds(self) -> float:
        times = self.process.cpu_times()
        return float(times.user + times.system)

    def stop(self) -> None:
        self._popen.terminate()
        self._popen.wait()


def start_server(directory: Path) -> ReadyProcess:
    return ReadyProcess("-m", "rmctl", "server", "--data", str(directory))


def start_echo_server(directory: Path) -> ReadyProcess:
    return ReadyProcess("-c", ECHO, f"unix:{directory}/echo.sock", json.dumps(service.OPTIONS))


def measure() -> list[BenchmarkResult]:
    with tempfile.TemporaryDirectory(prefix="rmbench-") as name:
        directory = Path(name)
        names = [f"node-{number:05d}" for number in range(AGENTS)]
        prepare_directory(directory, names)
        return asyncio.run(_run(directory, names))


async def _run(directory: Path, names: list[str]) -> list[BenchmarkResult]:
    fakes = FakeAgents(f"unix:{directory}/agents.sock", names)
    server = await asyncio.to_thread(start_server, directory)
    await asyncio.sleep(SETTLE_SECONDS)
    baseline = server.memory
    async with fakes.running():
        began = time.monotonic()
        await asyncio.wait_for(fakes.all_connected(), 300)
        connect_seconds = time.monotonic() - began
        await asyncio.sleep(SETTLE_SECONDS)
        bytes_per_agent = (server.memory - baseline) / len(names)
        busy = server.cpu_seconds
        await asyncio.sleep(IDLE_SECONDS)
        idle = (server.cpu_seconds - busy) / IDLE_SECONDS
        ratio, stored, bare = await _compare_with_echo(directory, fakes)
        await asyncio.to_thread(server.stop)
        await asyncio.sleep(DOWNTIME_SECONDS)
        fakes.arrivals.clear()
        server = await asyncio.to_thread(start_server, directory)
        gets, stop = _measure_gets(directory)
        began = time.monotonic()
        await asyncio.wait_for(fakes.all_connected(), 300)
        reconnect_seconds = time.monotonic() - began
        stop.set()
        lost = await asyncio.to_thread(_count_lost_nodes, directory)
    await asyncio.to_thread(server.stop)
    echo_bytes, echo_idle = await _idle_echo(directory, len(names))
    share = _busiest_second(fakes.arrivals)
    return [
        BenchmarkResult("agents: memory", f"{bytes_per_agent / 1000:.0f} KB per agent, {len(names)} agents"),
        BenchmarkResult("agents: idle", f"{idle:.1%} of a core, {len(names) / 5:.0f} heartbeats/s"),
        BenchmarkResult("agents: idle echo", f"{echo_bytes / 1000:.0f} KB per stream, {echo_idle:.1%} of a core"),
        BenchmarkResult(
            "agents: heartbeats",
            f"{ratio:.2f} × ({stored:.0f} stored, {bare:.0f} echoed/s)",
            "≥ 0.5 × echo",
            ratio >= 0.5,
        ),
        BenchmarkResult("agents: connect", f"all connected in {connect_seconds:.1f} s"),
        BenchmarkResult(
            "agents: reconnect",
            f"all reconnected in {reconnect_seconds:.1f} s after {DOWNTIME_SECONDS:.0f} s",
            "≤ 10 s",
            reconnect_seconds <= 10,
        ),
        BenchmarkResult(
            "reconnect: spread", f"{share:.0%} in the busiest second", "≤ 15 %", share <= MAX_SHARE_PER_SECOND
        ),
        BenchmarkResult("reconnect: get", f"slowest {max(gets):.2f} s of {len(gets)}", "< 1 s", max(gets) < 1),
        BenchmarkResult("reconnect: lost", f"{lost} nodes", "0", lost == 0),
    ]


async def _compare_with_echo(directory: Path, fakes: FakeAgents) -> tuple[float, float, float]:
    """Return (ratio, heartbeats per second, echoed messages per second), from alternating runs."""
    echo = await asyncio.to_thread(start_echo_server, directory)
    rates = []
    for _ in range(ROUNDS):
        async with fakes.flooding_heartbeats():
            before = fakes.acknowledged
            await asyncio.sleep(BURST_SECONDS)
            stored = (fakes.acknowledged - before) / BURST_SECONDS
        rates.append((stored, await _echo_rate(f"unix:{directory}/echo.sock", len(fakes.names))))
    echo.stop()
    return sorted((stored / bare, stored, bare) for stored, bare in rates)[ROUNDS // 2]


async def _echo_rate(address: str, streams: int) -> float:
    """Return the messages per second that an echo server handles with `streams` streams."""
    async with _echo_streams(address, streams, pause=0.0) as echoed:
        await asyncio.sleep(BURST_SECONDS / 2)
        before = echoed()
        await asyncio.sleep(BURST_SECONDS)
        return (echoed() - before) / BURST_SECONDS


async def _idle_echo(directory: Path, streams: int) -> tuple[float, float]:
    """Return gRPC's own overhead at the heartbeat rate, as (bytes of memory per stream, fraction of a core)."""
    echo = await asyncio.to_thread(start_echo_server, directory)
    baseline = echo.memory
    async with _echo_streams(f"unix:{directory}/echo.sock", streams, pause=HEARTBEAT_SECONDS):
        await asyncio.sleep(SETTLE_SECONDS)
        busy = echo.cpu_seconds
        await asyncio.sleep(IDLE_SECONDS)
        overhead = (echo.memory - baseline) / streams, (echo.cpu_seconds - busy) / IDLE_SECONDS
    echo.stop()
    return overhead


@asynccontextmanager
async def _echo_streams(address: str, streams: int, pause: float) -> AsyncIterator[Callable[[], int]]:
    """Open streams to an echo server, one channel per stream. Yields a function that returns the response count."""
    heartbeat = wire.Up(heartbeat=wire.Heartbeat(seq=1)).SerializeToString()
    count = 0

    async def talk(delay: float) -> None:
        nonlocal count
        async with aio.insecure_channel(address, options=OPTIONS) as channel:
            stream = channel.stream_stream("/Echo/Session")()
            await asyncio.sleep(delay)
            while True:
                await stream.write(heartbeat)
                await stream.read()
                count += 1
                if pause:
                    await asyncio.sleep(until_heartbeat(pause, time.time()))

    tasks = [asyncio.create_task(talk(pause * number / streams)) for number in range(streams)]
    try:
        yield lambda: count
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _measure_gets(directory: Path) -> tuple[list[float], threading.Event]:
    """Send sequential `get` requests until the returned event is set, and record their durations."""
    durations: list[float] = []
    stop = threading.Event()

    def poll() -> None:
        with _client(directory) as client:
            while not stop.is_set():
                began = time.monotonic()
                client.get("/apis/rmctl/v1/pools").raise_for_status()
                durations.append(time.monotonic() - began)

    threading.Thread(target=poll, daemon=True).start()
    return durations, stop


def _count_lost_nodes(directory: Path) -> int:
    with _client(directory) as client:
        nodes = json.loads(client.get("/apis/rmctl/v1/nodes").text)["items"]
    ready = ({c["type"]: c for c in node["status"].get("conditions", ())}.get("Ready", {}) for node in nodes)
    return sum(condition.get("reason") == "Lost" for condition in ready)


def _client(directory: Path) -> httpx2.Client:
    return httpx2.Client(
        transport=httpx2.HTTPTransport(uds=f"{directory}/rmctl.sock"), base_url="http://rmctl", timeout=60
    )


def _busiest_second(arrivals: list[float]) -> float:
    """Return the largest fraction of the arrivals that falls within any one-second window."""
    ordered = sorted(arrivals)
    peak, end = 0, 0
    for begin, at in enumerate(ordered):
        while end < len(ordered) and ordered[end] < at + 1.0:
            end += 1
        peak = max(peak, end - begin)
    return peak / len(ordered)
