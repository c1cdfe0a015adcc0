"""A stream's ticket admits one call, by its own node, while the stream is being opened."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from queue import SimpleQueue

import anyio
import pytest
from anyio import to_thread
from grpc import aio

from rmctl.api.agents import streams
from rmctl.api.stream_calls import AgentCall, Disconnected, attach
from rmctl.resources.records.effect import Applied, Unknown
from rmctl.resources.streams import Connect
from rmctl.store.auth import node_credentials
from tests.support.fake_environment import FakeClock
from tests.support.stores import open_store

pytestmark = pytest.mark.anyio
OPENING = ("a", "instance", ("default", "job", "uid"), Connect(22))


class Site:
    """A switchboard, and the nodes `a` and `b`, whose credentials are their names."""

    def __init__(self, store, channel: aio.Channel) -> None:
        self.channel, self.tickets = channel, SimpleQueue[str]()
        self.switchboard = streams.Switchboard(store, self._send, None, heartbeat_seconds=5)

    def _send(self, _node, command, _seconds) -> Applied:
        self.tickets.put(command.ticket)
        return Applied(command.effect, {})

    async def call(self, ticket: str, credential: str) -> str:
        """Return the first message, or the status code with which the call is refused."""
        try:
            return (await attach(self.channel, ticket, credential).read()).decode()
        except Disconnected as error:
            return str(error).partition(":")[0]


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    with closing(open_store(tmp_path / "data", FakeClock())) as store:
        store.write(lambda tx: [node_credentials.issue_node(tx, node, node) for node in "ab"])
        server = aio.server()
        async with aio.insecure_channel(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}") as channel:
            site = Site(store, channel)
            server.add_generic_rpc_handlers([site.switchboard.handler()])
            await server.start()
            yield site
        await server.stop(None)


async def test_only_the_first_call_of_the_right_node_is_connected(site: Site) -> None:
    async def serve() -> None:
        async with site.switchboard.open(*OPENING) as call:
            assert isinstance(call, AgentCall)
            await call.write(b"connected")
            await anyio.sleep_forever()

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(serve)
        ticket = await to_thread.run_sync(site.tickets.get)
        calls = ((ticket, "unknown"), (ticket, "b"), (ticket[:-1], "a"), (ticket, "a"), (ticket, "a"))
        outcomes = [await site.call(*call) for call in calls]
        tasks.cancel_scope.cancel()
    assert outcomes == ["UNAUTHENTICATED", "PERMISSION_DENIED", "PERMISSION_DENIED", "connected", "PERMISSION_DENIED"]


async def test_an_expired_ticket_is_refused(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "TICKET_SECONDS", 0)
    async with site.switchboard.open(*OPENING) as outcome:
        assert outcome == Unknown("the agent on a did not connect within 0 s")
    assert await site.call(site.tickets.get(), "a") == "PERMISSION_DENIED"
