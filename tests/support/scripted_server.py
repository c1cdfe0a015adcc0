"""A real agent process, connected to a server whose commands come from the test, in the wire format."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any, TypeVar

from anyio import to_thread
from grpc import aio

from rmctl.agent.jobs.cleanup import stop_all
from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.agent_pb2_grpc import AgentsServicer, add_AgentsServicer_to_server
from tests.support.agent_world import TOKEN, start_agent
from tests.support.forks import Forked
from tests.support.waiting import TIMEOUT_SECONDS

T = TypeVar("T")


class ScriptedServer(AgentsServicer):
    """Acknowledges everything. `received` holds the agent's messages, and `instances` the latest state of each one."""

    def __init__(self, directory: Path, heartbeat_seconds: float, settings: dict[str, Any]) -> None:
        self.directory = directory
        self.data = directory / "node-a"
        self.address = f"unix:{directory}/agents.sock"
        self.received: list[wire.Up] = []
        self.instances: dict[str, wire.Instance] = {}
        self.fence_seconds = 600.0
        self._heartbeat_seconds = heartbeat_seconds
        self._settings = {"node": "node-a", "server": self.address, "data": str(self.data), "token": TOKEN} | settings
        self._down: asyncio.Queue[wire.Down] = asyncio.Queue()
        self._changed = asyncio.Condition()
        self._effects = count(1)
        self.agent: Forked | subprocess.Popen[str] | None = None

    async def Session(self, requests: AsyncIterator[wire.Up], context: Any) -> None:  # noqa: N802 - named by gRPC
        down = self._down = asyncio.Queue()

        async def send() -> None:
            while True:
                await context.write(await down.get())

        sender = asyncio.create_task(send())
        try:
            async for up in requests:
                self._handle(up)
                async with self._changed:
                    self._changed.notify_all()
        finally:
            sender.cancel()

    def _handle(self, up: wire.Up) -> None:
        self.received.append(up)
        match up.WhichOneof("message"):
            case "hello":
                self.instances |= {instance.instance_id: instance for instance in up.hello.instances}
                welcome = wire.Welcome(
                    heartbeat_seconds=self._heartbeat_seconds,
                    fence_seconds=self.fence_seconds,
                    report_seq=up.hello.report_seq,
                )
                self._down.put_nowait(wire.Down(welcome=welcome))
            case "heartbeat":
                self._down.put_nowait(wire.Down(ack=wire.Ack(heartbeat=up.heartbeat.seq)))
            case "report":
                self.instances[up.report.instance.instance_id] = up.report.instance
                self._down.put_nowait(wire.Down(ack=wire.Ack(seq=up.report.seq)))

    async def until(self, find: Callable[[], T]) -> T:
        """Call `find` after every message until its result is truthy, and return that result."""
        async with asyncio.timeout(TIMEOUT_SECONDS), self._changed:
            return await self._changed.wait_for(find)

    async def message(self, kind: str, matches: Callable[[Any], object] = lambda _: True, since: int = 0) -> Any:
        """Wait for a matching message of this kind, among those received from position `since` on."""
        messages = await self.until(
            lambda: [
                getattr(up, kind) for up in self.received[since:] if up.HasField(kind) and matches(getattr(up, kind))
            ]
        )
        return messages[0]

    async def send(self, effect: str = "", **action: Any) -> wire.Result:
        effect, since = effect or f"e{next(self._effects)}", len(self.received)
        self._down.put_nowait(wire.Down(command=wire.Command(effect_id=effect, fingerprint="f", **action)))
        return await self.message("result", lambda result: result.effect_id == effect, since)

    async def exit_of(self, instance: str) -> wire.Instance:
        await self.until(lambda: instance in self.instances and self.instances[instance].state == wire.EXITED)
        return self.instances[instance]

    async def start_agent(self, first: str = "") -> wire.Hello:
        """Start the agent, wait until it is ready, and return its latest Hello. `first` is Python setup code."""
        since = len(self.received)
        settings = {"capacity": 4.0} | self._settings
        self.agent = await to_thread.run_sync(start_agent, settings, self.directory / "agent.out", first)
        await self.message("heartbeat", since=since)
        return next(up.hello for up in reversed(self.received) if up.HasField("hello"))

    async def kill_agent(self) -> None:
        if self.agent is not None:
            self.agent.kill()
            await to_thread.run_sync(self.agent.wait)


@asynccontextmanager
async def a_scripted_server(
    directory: Path, *, heartbeat_seconds: float = 5.0, **settings: Any
) -> AsyncIterator[ScriptedServer]:
    scripted, server = ScriptedServer(directory, heartbeat_seconds, {"engine": "none"} | settings), aio.server()
    add_AgentsServicer_to_server(scripted, server)
    server.add_insecure_port(scripted.address)
    await server.start()
    try:
        await scripted.start_agent()
        yield scripted
    finally:
        await scripted.kill_agent()
        await to_thread.run_sync(lambda: stop_all(scripted.data, grace=0))
        await server.stop(0)
