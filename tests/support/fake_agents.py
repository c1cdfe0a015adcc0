"""Many idle agents in one process, which send a Hello and heartbeats and reconnect like real agents."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import grpc
from grpc import aio

from rmctl.agent.server.connection import OPTIONS, reconnect_delays
from rmctl.agent.server.session import until_heartbeat
from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.agent_pb2_grpc import AgentsStub
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.names import Ref
from rmctl.resources.version import VERSION
from rmctl.store import resources
from rmctl.store.auth import node_credentials
from rmctl.store.store import Store
from tests.support.builders import a_pool

HEARTBEAT_SECONDS = 5.0


def credential_of(name: str) -> str:
    return f"{name}-{'credential' * 4}"


def prepare(store: Store, names: list[str], pool: str = "default") -> None:
    """Create already joined nodes, so that their agents can connect with a credential."""

    def write(tx):
        if resources.find(tx, Ref("pool", pool)) is None:
            resources.create(tx, Ref("pool", pool), a_pool())
        for name in names:
            resources.create(tx, Ref("node", name), {"pool": pool, "provider": "agent"})
            node_credentials.issue_node(tx, credential_of(name), name)

    store.write(write)


def prepare_directory(directory, names: list[str]) -> None:
    """Like `prepare`, for the data directory of a stopped server."""
    store = Store.open(directory, Threads(), WATCHES, synchronous="OFF")
    try:
        prepare(store, names)
    finally:
        store.close()


class FakeAgents:
    """`address` has the same format as for real agents. `arrivals` holds the monotonic time of each Welcome."""

    def __init__(
        self,
        address: str,
        names: list[str],
        heartbeat: float = HEARTBEAT_SECONDS,
        hello: Callable[[str], wire.Hello] | None = None,
    ) -> None:
        self._address = address
        self._heartbeat = heartbeat
        self._hello = hello or a_hello
        self.names = names
        self.arrivals: list[float] = []
        self.acknowledged = 0
        self.connected = 0
        self._busy = asyncio.Event()
        self._changed = asyncio.Condition()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        tasks = [asyncio.create_task(self._run_agent(name)) for name in self.names]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def all_connected(self, number: int | None = None) -> None:
        wanted = len(self.names) if number is None else number
        async with self._changed:
            await self._changed.wait_for(lambda: self.connected == wanted)

    @asynccontextmanager
    async def flooding_heartbeats(self) -> AsyncIterator[None]:
        """Send each heartbeat as soon as the previous one is acknowledged."""
        self._busy.set()
        try:
            yield
        finally:
            self._busy.clear()

    async def _run_agent(self, name: str) -> None:
        backoff = reconnect_delays(random.uniform)
        while True:
            if await self._run_session(name):
                backoff = reconnect_delays(random.uniform)
            await asyncio.sleep(next(backoff))

    async def _run_session(self, name: str) -> bool:
        """Connect once, and return whether the server sent a Welcome."""
        welcomed = False
        try:
            async with aio.insecure_channel(self._address, options=OPTIONS) as channel:
                stream = AgentsStub(channel).Session()
                await stream.write(wire.Up(hello=self._hello(name)))
                if (await stream.read()) is not aio.EOF:
                    welcomed = True
                    self.arrivals.append(time.monotonic())
                    await self._count(1)
                    await self._send_heartbeats(stream)
        except (grpc.RpcError, asyncio.InvalidStateError):
            pass
        finally:
            if welcomed:
                await asyncio.shield(self._count(-1))
        return welcomed

    async def _send_heartbeats(self, stream) -> None:
        """Send heartbeats until the stream ends."""
        seq = 0
        reading = asyncio.ensure_future(stream.read())
        wait = random.uniform(0, self._heartbeat)
        try:
            while True:
                if not self._busy.is_set():
                    flooding = asyncio.ensure_future(self._busy.wait())
                    done, _ = await asyncio.wait({flooding, reading}, timeout=wait, return_when=asyncio.FIRST_COMPLETED)
                    flooding.cancel()
                    if reading in done:
                        if reading.result() is aio.EOF:
                            return
                        reading = asyncio.ensure_future(stream.read())
                        continue
                seq += 1
                await stream.write(wire.Up(heartbeat=wire.Heartbeat(seq=seq)))
                while True:
                    down = await reading
                    if down is aio.EOF:
                        return
                    reading = asyncio.ensure_future(stream.read())
                    if down.WhichOneof("message") == "ack" and down.ack.heartbeat == seq:
                        break
                self.acknowledged += 1
                wait = until_heartbeat(self._heartbeat, time.time())
        finally:
            # If a write fails, so does the pending read, and asyncio reports an exception that nobody retrieves.
            reading.cancel()
            await asyncio.gather(reading, return_exceptions=True)

    async def _count(self, change: int) -> None:
        async with self._changed:
            self.connected += change
            self._changed.notify_all()


def a_hello(name: str) -> wire.Hello:
    drivers = [wire.Driver(id="process")]
    inventory = wire.Inventory(capacity_milli=4000, cores=4, memory_mib=8192, drivers=drivers)
    return wire.Hello(
        node=name, credential=credential_of(name), boot_id="boot", agent_version=VERSION, inventory=inventory
    )
