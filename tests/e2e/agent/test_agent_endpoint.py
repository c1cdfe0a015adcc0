"""The agent gRPC endpoint: authentication, malformed messages and reconnects."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import anyio
import grpc
import pytest
from grpc import aio

from rmctl.agent.server import addresses
from rmctl.api.agents.messages import hello_of
from rmctl.api.agents.reports import AgentFacts
from rmctl.api.agents.service import MAX_CONCURRENT_WRITES, AgentService, bind, build, target
from rmctl.api.listeners import InvalidListenAddress
from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.agent_pb2_grpc import AgentsStub
from rmctl.controllers.providers.agent_commands import StopJob
from rmctl.controllers.providers.agent_driver import Connections
from rmctl.resources.records.effect import Applied, Unknown
from rmctl.store import nodes
from rmctl.store.auth import node_credentials
from tests.support.agent_world import World, a_world

pytestmark = pytest.mark.anyio

TOKEN = "t" * 43
CREDENTIAL = "c" * 43
SESSION = "/rmctl.agent.v1.Agents/Session"


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    async with a_world(tmp_path) as instance:
        for node in ("node-a", "node-b"):
            instance.store.write(
                lambda tx, node=node: node_credentials.issue_join(tx, TOKEN + node, node, pool="local")
            )
        yield instance


@asynccontextmanager
async def a_channel(world: World) -> AsyncIterator[aio.Channel]:
    options = [("grpc.use_local_subchannel_pool", 1), ("grpc.max_send_message_length", -1)]
    async with aio.insecure_channel(world.socket, options=options) as channel:
        yield channel


def a_hello(node: str = "node-a", **fields: Any) -> wire.Up:
    defaults = {
        "credential": CREDENTIAL + node,
        "join_token": TOKEN + node,
        "boot_id": "b",
        "inventory": wire.Inventory(capacity_milli=4000, cores=4),
    }
    return wire.Up(hello=wire.Hello(node=node, **(defaults | fields)))


async def status(channel: aio.Channel, *messages: bytes, metadata: Any = None) -> tuple[grpc.StatusCode, str]:
    """Send these messages on a stream, and return its final status."""
    call = channel.stream_stream(SESSION)(iter(messages), metadata=metadata)
    try:
        while await call.read() is not aio.EOF:
            pass
    except aio.AioRpcError:
        pass
    return await call.code(), await call.details()


async def still_responds(channel: aio.Channel) -> bool:
    call = AgentsStub(channel).Session(iter([a_hello("node-b")]))
    return bool((await call.read()).welcome.heartbeat_seconds)


async def test_heartbeats_are_acknowledged_while_other_nodes_wait_to_connect(
    world: World, monkeypatch: pytest.MonkeyPatch
):
    arrived: asyncio.Queue[None] = asyncio.Queue()
    monkeypatch.setattr("rmctl.api.agents.service.hello_of", lambda *args: arrived.put_nowait(None) or hello_of(*args))
    async with a_channel(world) as channel:
        connected = AgentsStub(channel).Session()
        await connected.write(a_hello())
        await connected.read()
        world.facts.welcoming.clear()
        try:
            pending = [
                AgentsStub(channel).Session(iter([a_hello(f"n{number}")])) for number in range(MAX_CONCURRENT_WRITES)
            ]
            for _ in (connected, *pending):
                await arrived.get()
            await connected.write(wire.Up(heartbeat=wire.Heartbeat(seq=7)))
            assert (await connected.read()).ack.heartbeat == 7
        finally:
            world.facts.welcoming.set()
        assert {await call.code() for call in pending} == {grpc.StatusCode.UNAUTHENTICATED}


@pytest.mark.req("B94")
async def test_all_authentication_failures_get_the_same_message(world: World):
    async with a_channel(world) as channel:
        responses = {
            await status(channel, a_hello(**fields).SerializeToString())
            for fields in (
                {"join_token": "", "credential": ""},
                {"join_token": "x" * 43},
                {"join_token": "", "credential": "x" * 43},
            )
        }
    message = "the node's credential or join token is not valid; create a new join token: rmctl node token node-a"
    assert responses == {(grpc.StatusCode.UNAUTHENTICATED, message)}


@pytest.mark.req("B95")
async def test_another_nodes_token_is_rejected(world: World):
    async with a_channel(world) as channel:
        response = await status(channel, a_hello("node-c", join_token=TOKEN + "node-a").SerializeToString())
    assert response == (grpc.StatusCode.PERMISSION_DENIED, "this join token is not for node node-c")


@pytest.mark.req("B105")
@pytest.mark.parametrize(
    ("messages", "error"),
    [
        ([], "the first message must be a hello"),
        ([b""], "message: unknown message type"),
        ([b"\xff" * 100], "not a valid rmctl.agent.v1 message"),
        ([b"\x0a\x04\x0a\x02\xff\xfe"], "not a valid rmctl.agent.v1 message"),
        ([wire.Up(heartbeat=wire.Heartbeat(seq=1)).SerializeToString()], "the first message must be a hello"),
        (
            [a_hello("Node A").SerializeToString()],
            "hello.node: expected lower-case letters, digits and hyphens, starting and ending with a letter or digit",
        ),
        ([a_hello().SerializeToString(), a_hello().SerializeToString()], "hello: sent twice on one stream"),
        ([a_hello().SerializeToString(), b"\xff"], "not a valid rmctl.agent.v1 message"),
        (
            [a_hello().SerializeToString(), wire.Up(report=wire.Report(seq=1)).SerializeToString()],
            "report.instance.state: unknown value 0",
        ),
        (
            [a_hello().SerializeToString(), wire.Up(result=wire.Result(outcome=9)).SerializeToString()],  # type: ignore[arg-type]
            "result.outcome: unknown value 9",
        ),
    ],
)
async def test_a_malformed_message_closes_only_its_own_stream(world: World, messages: list[bytes], error: str):
    async with a_channel(world) as channel:
        assert await status(channel, *messages) == (grpc.StatusCode.INVALID_ARGUMENT, error)
        assert await still_responds(channel)


@pytest.mark.req("B20", "B104")
async def test_oversized_metadata_and_messages_are_rejected(world: World):
    async with a_channel(world) as channel:
        code, _ = await status(channel, a_hello().SerializeToString(), metadata=(("x", "y" * 17000),))
        assert code is grpc.StatusCode.RESOURCE_EXHAUSTED
        code, _ = await status(channel, b"\0" * (4 * 1024 * 1024 + 1))
        assert code is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert await still_responds(channel)


async def test_a_reconnect_closes_the_previous_stream(world: World):
    async with a_channel(world) as channel:
        first = AgentsStub(channel).Session()
        await first.write(a_hello())
        assert (await first.read()).HasField("welcome")
        second = AgentsStub(channel).Session()
        await second.write(a_hello())
        assert (await second.read()).HasField("welcome")
        with pytest.raises(aio.AioRpcError, match="the node has reconnected"):
            await first.read()
        await second.write(wire.Up(heartbeat=wire.Heartbeat(seq=7)))
        assert (await second.read()).ack.heartbeat == 7
        assert world.connections.connected("node-a")


async def test_a_command_returns_its_result_or_unknown_if_the_stream_closes(world: World):
    async with a_channel(world) as channel:
        call = AgentsStub(channel).Session()
        await call.write(a_hello())
        await call.read()
        await world.until(lambda _tx: world.facts.arrivals["node-a"])
        responses = []

        async def send_stop(effect: str) -> None:
            responses.append(await world.send(StopJob(effect, "f", "i")))

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(send_stop, "e1")
            command = (await call.read()).command
            assert (command.effect_id, command.stop.instance_id) == ("e1", "i")
            result = wire.Result(effect_id="e1", outcome=wire.Result.APPLIED)
            await call.write(wire.Up(result=result))
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(send_stop, "e2")
            await call.read()
            call.cancel()
    assert responses == [Applied("e1"), Unknown("the stream closed before a response arrived")]


async def test_a_node_that_goes_away_while_its_reports_are_being_stored_is_disconnected(
    world: World, monkeypatch: pytest.MonkeyPatch
):
    """gRPC cancels the session while it is waiting for the store. Its commands must not wait for their timeouts."""
    waiting, cancelled = asyncio.Event(), asyncio.Event()

    async def wait_for_slow_store(_stream: object) -> None:
        waiting.set()
        await cancelled.wait()

    async def session(*args: Any) -> None:
        try:
            await serve(*args)
        finally:
            cancelled.set()

    serve = AgentService._session
    monkeypatch.setattr(AgentService, "_session", session)
    monkeypatch.setattr("rmctl.api.agents.service._Stream.wait_for_reports", wait_for_slow_store)
    async with a_channel(world) as channel:
        call = AgentsStub(channel).Session()
        await call.write(a_hello())
        await call.read()
        await world.until(lambda _tx: world.facts.arrivals["node-a"])
        await call.done_writing()
        await waiting.wait()
        call.cancel()
        await world.until(lambda _tx: not world.connections.connected("node-a"))


async def test_a_node_that_goes_away_while_its_hello_is_being_stored_is_disconnected(
    world: World, monkeypatch: pytest.MonkeyPatch
):
    loop, sessions, serve, store = asyncio.get_running_loop(), [], AgentService._session, AgentFacts.hello_all

    async def session(*args: Any) -> None:
        sessions.append(asyncio.current_task())
        await serve(*args)

    def cancel_like_grpc_and_store(*args: Any) -> Any:
        loop.call_soon_threadsafe(sessions[0].cancel)
        return store(*args)

    monkeypatch.setattr(AgentService, "_session", session)
    monkeypatch.setattr(AgentFacts, "hello_all", cancel_like_grpc_and_store)
    async with a_channel(world) as channel:
        await AgentsStub(channel).Session().write(a_hello())
        await world.until(lambda tx: (facts := nodes.facts(tx, "node-a")) and not facts.connected)
    assert not world.connections.connected("node-a")


async def test_the_hello_of_a_stream_that_has_already_ended_is_not_stored(
    world: World, monkeypatch: pytest.MonkeyPatch
):
    ended = asyncio.Event()

    def parse_and_cancel_like_grpc(*args: Any) -> Any:
        session = asyncio.current_task()
        session.add_done_callback(lambda _: ended.set())
        session.cancel()
        return hello_of(*args)

    monkeypatch.setattr("rmctl.api.agents.service.hello_of", parse_and_cancel_like_grpc)
    async with a_channel(world) as channel:
        call = AgentsStub(channel).Session()
        await call.write(a_hello())
        await ended.wait()
    with world.store.read() as tx:
        assert nodes.facts(tx, "node-a") is None


async def test_only_the_owner_can_access_the_socket(world: World):
    socket_stat = await anyio.Path(world.socket.removeprefix("unix:")).stat()
    assert socket_stat.st_mode & 0o777 == 0o600


async def test_a_listener_on_loopback_is_served_too(world: World):
    service = build(world.store, Connections())
    await service.start(["127.0.0.1:0"])
    try:
        async with aio.insecure_channel(f"127.0.0.1:{service.ports[0]}") as channel:
            call = AgentsStub(channel).Session(iter([a_hello()]))
            assert (await call.read()).HasField("welcome")
    finally:
        await service.stop(0)


@pytest.mark.parametrize(
    ("address", "error"),
    [
        ("unix:/" + "x" * 119, "socket path is 120 bytes; the limit is 107"),
        ("127.0.0.1:99999", "is not a valid address: expected HOST:PORT, with a port from 1 to 65535"),
        ("", "is not a valid address: expected HOST:PORT, with a port from 1 to 65535"),
    ],
)
async def test_an_invalid_address_is_rejected(address: str, error: str):
    with pytest.raises(InvalidListenAddress, match=error):
        target(address)


@pytest.mark.parametrize("address", ["0.0.0.0:7071", "example.org:7071", "tls://127.0.0.1:7071"])
async def test_non_loopback_and_tls_listeners_require_a_certificate(world: World, address: str):
    with pytest.raises(InvalidListenAddress, match="require TLS"):
        await build(world.store, Connections()).start([address])


async def test_an_address_in_use_is_reported(world: World):
    first = build(world.store, Connections())
    await first.start(["127.0.0.1:0"])
    second: AgentService = build(world.store, Connections())
    try:
        with pytest.raises(InvalidListenAddress, match="cannot listen on"):
            await second.start([f"127.0.0.1:{first.ports[0]}"])
    finally:
        await first.stop(0)


async def test_a_full_disk_returns_an_error_instead_of_an_ack(world: World):
    """The stream is closed, and the node reconnects later."""
    async with a_channel(world) as channel:
        call = AgentsStub(channel).Session()
        await call.write(a_hello())
        assert (await call.read()).HasField("welcome")
        world.facts.full = True
        await call.write(wire.Up(heartbeat=wire.Heartbeat(seq=1)))
        with pytest.raises(aio.AioRpcError, match="disk full") as refusal:
            await call.read()
        assert refusal.value.code() is grpc.StatusCode.UNAVAILABLE
        world.facts.full = False
        assert await still_responds(channel)
        await world.until(lambda _tx: not world.connections.connected("node-a"))


@pytest.mark.parametrize("name", ["C#", "a%2Fb", "w?d"])
async def test_an_agent_connects_to_a_socket_path_with_url_metacharacters(tmp_path: Path, name: str):
    (tmp_path / name).mkdir()
    address = f"unix:{tmp_path / name}/agents.sock"
    server = aio.server()
    bind(server, target(address)[0], None)
    await server.start()
    async with aio.insecure_channel(addresses.target(address).name) as channel:
        with anyio.fail_after(60):
            await channel.channel_ready()
    await server.stop(0)
