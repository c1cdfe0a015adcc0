"""Many agents at one server: memory, CPU time, rate of heartbeats, and reconnecting after a restart.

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

import httpx
import psutil
from grpc import aio

from benchmarks.figures import Figure
from rmctl.agent.server.connection import OPTIONS
from rmctl.agent.server.session import until_heartbeat
from rmctl.api.agents import service
from rmctl.api.proto import agent_pb2 as wire
from tests.support.fake_agents import HEARTBEAT_SECONDS, Fakes, prepare_folder

AGENTS = int(os.environ.get("RM_BENCH_AGENTS", "1000"))
SETTLE_SECONDS = 8.0
IDLE_SECONDS = 10.0
BURST_SECONDS = 4.0
ROUNDS = 3
AWAY_SECONDS = float(os.environ.get("RM_BENCH_AWAY", "20"))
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


class Running:
    """A process that has reported that it is ready."""

    def __init__(self, *words: str) -> None:
        self._popen = subprocess.Popen(
            [sys.executable, *words], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
        )
        assert self._popen.stdout is not None
        line = self._popen.stdout.readline()
        assert "ready" in line, line
        self.process = psutil.Process(self._popen.pid)

    @property
    def memory(self) -> int:
        return int(self.process.memory_info().rss)

    @property
    def busy_seconds(self) -> float:
        times = self.process.cpu_times()
        return float(times.user + times.system)

    def end(self) -> None:
        self._popen.terminate()
        self._popen.wait()


def a_server(folder: Path) -> Running:
    return Running("-m", "rmctl", "server", "--data", str(folder))


def an_echo(folder: Path) -> Running:
    return Running("-c", ECHO, f"unix:{folder}/echo.sock", json.dumps(service.OPTIONS))


def measure() -> list[Figure]:
    with tempfile.TemporaryDirectory(prefix="rmbench-") as name:
        folder = Path(name)
        names = [f"node-{number:05d}" for number in range(AGENTS)]
        prepare_folder(folder, names)
        return asyncio.run(_figures(folder, names))


async def _figures(folder: Path, names: list[str]) -> list[Figure]:
    fakes = Fakes(f"unix:{folder}/agents.sock", names)
    server = await asyncio.to_thread(a_server, folder)
    await asyncio.sleep(SETTLE_SECONDS)
    empty = server.memory
    async with fakes.running():
        began = time.monotonic()
        await asyncio.wait_for(fakes.all_connected(), 300)
        first = time.monotonic() - began
        await asyncio.sleep(SETTLE_SECONDS)
        each = (server.memory - empty) / len(names)
        busy = server.busy_seconds
        await asyncio.sleep(IDLE_SECONDS)
        idle = (server.busy_seconds - busy) / IDLE_SECONDS
        ratio, stored, bare = await _against_an_echo(folder, fakes)
        await asyncio.to_thread(server.end)
        await asyncio.sleep(AWAY_SECONDS)
        fakes.arrivals.clear()
        server = await asyncio.to_thread(a_server, folder)
        gets, enough = _measure_gets(folder)
        began = time.monotonic()
        await asyncio.wait_for(fakes.all_connected(), 300)
        back = time.monotonic() - began
        enough.set()
        lost = await asyncio.to_thread(_lost, folder)
    await asyncio.to_thread(server.end)
    echo_each, echo_idle = await _idle_echo(folder, len(names))
    share = _fullest_second(fakes.arrivals)
    return [
        Figure("agents: memory", f"{each / 1000:.0f} KB each of {len(names)} agents", "≤ 60 KB", each <= 60_000),
        Figure("agents: idle", f"{idle:.1%} of a core, {len(names) / 5:.0f} heartbeats/s", "≤ 3 %", idle <= 0.03),
        Figure("agents: idle echo", f"{echo_each / 1000:.0f} KB each, {echo_idle:.1%} of a core", "", None),
        Figure(
            "agents: heartbeats",
            f"{ratio:.2f} × ({stored:.0f} stored, {bare:.0f} echoed/s)",
            "≥ 0.5 × echo",
            ratio >= 0.5,
        ),
        Figure("agents: first", f"all connected in {first:.1f} s", "", None),
        Figure("agents: back", f"all reconnected in {back:.1f} s after {AWAY_SECONDS:.0f} s", "≤ 10 s", back <= 10),
        Figure("reconnect: spread", f"{share:.0%} in the fullest second", "≤ 15 %", share <= MAX_SHARE_PER_SECOND),
        Figure("reconnect: get", f"slowest {max(gets):.2f} s of {len(gets)}", "< 1 s", max(gets) < 1),
        Figure("reconnect: lost", f"{lost} nodes", "0", lost == 0),
    ]


async def _against_an_echo(folder: Path, fakes: Fakes) -> tuple[float, float, float]:
    """(ratio, heartbeats per second, echoed messages per second), measured alternately."""
    echo = await asyncio.to_thread(an_echo, folder)
    rates = []
    for _ in range(ROUNDS):
        async with fakes.in_a_hurry():
            before = fakes.acknowledged
            await asyncio.sleep(BURST_SECONDS)
            stored = (fakes.acknowledged - before) / BURST_SECONDS
        rates.append((stored, await _echoed(f"unix:{folder}/echo.sock", len(fakes.names))))
    echo.end()
    return sorted((stored / bare, stored, bare) for stored, bare in rates)[ROUNDS // 2]


async def _echoed(address: str, streams: int) -> float:
    """The rate of an echo server with the same number of streams."""
    async with _talking(address, streams, pause=0.0) as echoed:
        await asyncio.sleep(BURST_SECONDS / 2)
        before = echoed()
        await asyncio.sleep(BURST_SECONDS)
        return (echoed() - before) / BURST_SECONDS


async def _idle_echo(folder: Path, streams: int) -> tuple[float, float]:
    """The cost of gRPC alone at the rate of heartbeats: (bytes of memory for each stream, share of a core)."""
    echo = await asyncio.to_thread(an_echo, folder)
    empty = echo.memory
    async with _talking(f"unix:{folder}/echo.sock", streams, pause=HEARTBEAT_SECONDS):
        await asyncio.sleep(SETTLE_SECONDS)
        busy = echo.busy_seconds
        await asyncio.sleep(IDLE_SECONDS)
        found = (echo.memory - empty) / streams, (echo.busy_seconds - busy) / IDLE_SECONDS
    echo.end()
    return found


@asynccontextmanager
async def _talking(address: str, streams: int, pause: float) -> AsyncIterator[Callable[[], int]]:
    """Streams to an echo server, each on a channel of its own. Yields a function that counts the answers so far."""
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


def _measure_gets(folder: Path) -> tuple[list[float], threading.Event]:
    """Send `get` requests one after the other until the event is set, and record their durations."""
    durations: list[float] = []
    enough = threading.Event()

    def ask() -> None:
        with _client(folder) as client:
            while not enough.is_set():
                began = time.monotonic()
                client.get("/apis/rmctl/v1/pools").raise_for_status()
                durations.append(time.monotonic() - began)

    threading.Thread(target=ask, daemon=True).start()
    return durations, enough


def _lost(folder: Path) -> int:
    with _client(folder) as client:
        found = json.loads(client.get("/apis/rmctl/v1/nodes").text)["items"]
    ready = ({c["type"]: c for c in node["status"].get("conditions", ())}.get("Ready", {}) for node in found)
    return sum(condition.get("reason") == "Lost" for condition in ready)


def _client(folder: Path) -> httpx.Client:
    return httpx.Client(transport=httpx.HTTPTransport(uds=f"{folder}/rmctl.sock"), base_url="http://rmctl", timeout=60)


def _fullest_second(arrivals: list[float]) -> float:
    """The largest share of the arrivals within one second."""
    ordered = sorted(arrivals)
    most, end = 0, 0
    for begin, at in enumerate(ordered):
        while end < len(ordered) and ordered[end] < at + 1.0:
            end += 1
        most = max(most, end - begin)
    return most / len(ordered)
