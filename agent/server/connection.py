"""Maintains the connection to the server, reconnecting with backoff when it breaks."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from functools import partial
from weakref import WeakKeyDictionary

import grpc
import structlog
from anyio import CancelScope, create_task_group, move_on_after, sleep, to_thread
from anyio.abc import TaskGroup
from grpc import aio

from rmctl.agent.errors import DownloadFailed, InvalidSettings, JoinRejected, NewEpoch, StreamLost
from rmctl.agent.server.addresses import ServerAddresses, ServerTarget
from rmctl.agent.server.identity import TrustStore
from rmctl.agent.server.session import AgentComponents, Session
from rmctl.agent.tasks import supervised
from rmctl.api.identify import identify
from rmctl.api.pinned_authority import SERVER_NAME, fetch_certificate_chain
from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.agent_pb2_grpc import AgentsStub, BlobsStub
from rmctl.resources.streams import WINDOW_OPTIONS

INITIAL_DELAY_SECONDS = 0.5
FAST_RETRIES = 8
"""The number of fast retries after the first attempt. They last long enough for a large server to restart."""
RETRY_INTERVAL_SECONDS = 9.0
"""The retry interval while the server is down. Agents spread their attempts across it."""
IDLE_WAIT_SECONDS = 5.0
"""How long to wait for running commands before a Hello. If a start takes longer, it is reported as starting."""
MAX_MESSAGE_BYTES = 4 * 1024 * 1024
FIRST_PROBE_RETRY_SECONDS, MAX_PROBE_INTERVAL_SECONDS = 5.0, 600.0
DOWNLOAD_OPTIONS = (
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
)
OPTIONS = (*DOWNLOAD_OPTIONS, ("grpc.http2.bdp_probe", 0))  # otherwise every heartbeat response triggers a ping
FAILOVER_OPTIONS = (
    ("grpc.keepalive_time_ms", 2000),
    ("grpc.keepalive_timeout_ms", 3000),
    ("grpc.http2.ping_timeout_ms", 3000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.min_reconnect_backoff_ms", 2000),  # acts as the connect timeout
)
"""With several addresses, the agent abandons an unresponsive one within five seconds."""
REJECTION_CODES = frozenset({grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED})

log = structlog.get_logger()

HelloFactory = Callable[[], wire.Hello]
WelcomeCallback = Callable[[wire.Welcome], None]


class ServerConnection:
    """Keeps the agent connected to a server.

    `welcome` is called after each Welcome. If the server rejects the node before the first Welcome, the agent exits;
    later rejections are retried. The agent stays with the first of `addresses` that responds.
    """

    def __init__(
        self,
        addresses: ServerAddresses,
        parts: AgentComponents,
        trust: TrustStore,
        hello: HelloFactory,
        welcome: WelcomeCallback,
    ) -> None:
        self._addresses = addresses
        self._trust = trust
        self._parts = parts
        self._hello = hello
        self._welcome = welcome
        self.session: Session | None = None
        self._was_welcomed = False
        self._session_scope: CancelScope | None = None
        self._is_leaving_voluntarily = False
        self._reconnect_reason = ""
        self._can_fail_over = False
        """Whether the session's channel has FAILOVER_OPTIONS."""
        self._delays = reconnect_delays(random.uniform)
        self._announced: Mapping[str, str] = {}
        self._announcement = asyncio.Event()
        self._stream_channels: WeakKeyDictionary[aio.Channel, ServerTarget] = WeakKeyDictionary()

    @property
    def _target(self) -> ServerTarget:
        return self._addresses.current

    async def run(self) -> None:
        """Connect and reconnect until cancelled. Raises JoinRejected if the server rejects this node."""
        async with create_task_group() as work:
            work.start_soon(supervised, self._follow_servers)
            while True:
                log.warning("not connected; retrying", reason=await self._connect(work))
                await sleep(self._next_server())

    def _next_server(self) -> float:
        """Switch to the next server and return the delay in seconds, which stays short until all have been tried."""
        if self._is_leaving_voluntarily or self._addresses.advance():
            return next(self._delays)
        return next(reconnect_delays(random.uniform))

    def reconnect(self, reason: str = "the inventory changed; reconnecting to report it") -> None:
        """Reconnect to the same server, which gets a new Hello."""
        self._reconnect_reason = reason
        if self._session_scope is not None:
            self._session_scope.cancel()

    def _on_servers(self, announced: Mapping[str, str]) -> None:
        self._announced = announced
        self._announcement.set()

    async def _follow_servers(self) -> None:
        """Probe the servers whenever they are announced, and then at growing intervals."""
        await self._announcement.wait()
        pause = FIRST_PROBE_RETRY_SECONDS
        probe = partial(self._identify, options=(*OPTIONS, *FAILOVER_OPTIONS))  # a session has the same connect timeout
        while True:
            self._announcement.clear()
            await self._close_dead_streams()
            running = sum(map(bool, self._announced.values()))
            reachable = await self._addresses.learn(self._announced, probe)
            if running > 1 and not self._can_fail_over and len(self._addresses.all) > 1:
                self.reconnect("learned the address of another server; reconnecting to enable failover")
            elif running > 1 and self.session is not None:
                self.session.report_reachable_servers(max(reachable, 1))
            with move_on_after(pause if reachable < running else MAX_PROBE_INTERVAL_SECONDS):
                await self._announcement.wait()
            is_new = self._announcement.is_set()
            pause = FIRST_PROBE_RETRY_SECONDS if is_new else min(2 * pause, MAX_PROBE_INTERVAL_SECONDS)

    async def _close_dead_streams(self) -> None:
        """End the streams through a server that the agent has left, unless it still responds."""
        for previous in set(self._stream_channels.values()) - {self._target}:
            if await self._identify(previous) is None:
                for channel in [channel for channel, used in self._stream_channels.items() if used == previous]:
                    self._stream_channels.pop(channel, None)
                    await channel.close(None)

    async def _identify(self, server: ServerTarget, options: Sequence[tuple[str, int]] = OPTIONS) -> str | None:
        try:
            return await identify(await self._channel(options, server))
        except (OSError, JoinRejected, InvalidSettings):
            return None

    async def _connect(self, work: TaskGroup) -> str:
        """Run one session and return the reason why it ended."""
        with move_on_after(IDLE_WAIT_SECONDS):
            await self._parts.commands.wait_until_idle()
        errors: list[BaseException] = []
        self._is_leaving_voluntarily = False
        self._can_fail_over = len(self._addresses.all) > 1
        try:
            new_channel = await self._channel((*OPTIONS, *FAILOVER_OPTIONS) if self._can_fail_over else OPTIONS)
        except OSError as unreachable:
            return f"{self._target.name}: {unreachable}"
        except (JoinRejected, InvalidSettings) as untrusted:
            if self._target in self._addresses.configured:
                raise
            return f"{self._target.name}: {untrusted}"
        async with new_channel as channel:
            with CancelScope() as self._session_scope:
                try:
                    self.session = Session(self._parts, work, self._hello(), self._on_welcome, self._on_servers)
                    await self.session.run(AgentsStub(channel))
                except* (StreamLost, grpc.RpcError) as group:
                    errors.extend(_leaves(group))
            if self._session_scope.cancelled_caught:
                self._is_leaving_voluntarily = True
                return self._reconnect_reason
        is_first_contact = not self._was_welcomed and self._target in self._addresses.configured
        for error in errors:
            if isinstance(error, NewEpoch):
                self._delays = reconnect_delays(random.uniform)
            if isinstance(error, aio.AioRpcError) and error.code() in REJECTION_CODES and is_first_contact:
                raise JoinRejected(f"{error.code().name}: {error.details()}")
        if is_first_contact and not self._target.host and await to_thread.run_sync(_expects_tls, self._target.name):
            raise InvalidSettings(f"--server: {self._target.name} requires TLS: use --server tls://{self._target.name}")
        return "; ".join(_describe(error) for error in errors)

    async def read_blob(self, request: wire.BlobRequest) -> AsyncGenerator[wire.BlobChunk, None]:
        """Stream a blob over its own connection, so that it delays no heartbeat. Raises DownloadFailed and OSError."""
        try:
            async with await self._channel(DOWNLOAD_OPTIONS) as channel:
                async for chunk in BlobsStub(channel).Read(request):
                    yield chunk
        except aio.AioRpcError as error:
            raise DownloadFailed(error.details() or error.code().name) from None
        except JoinRejected as error:
            raise DownloadFailed(str(error)) from None

    async def dial_for_stream(self) -> aio.Channel:
        """Raises OSError and JoinRejected."""
        server = self._target
        channel = await self._channel((*DOWNLOAD_OPTIONS, *WINDOW_OPTIONS), server)
        self._stream_channels[channel] = server
        return channel

    async def _channel(self, options: Sequence[tuple[str, int]], server: ServerTarget | None = None) -> aio.Channel:
        """Open a channel. Raises OSError if the server is unreachable, and JoinRejected if its CA does not match."""
        name, host, port = server or self._target
        if not host:
            return aio.insecure_channel(name, options=options)
        credentials = await to_thread.run_sync(self._trust.credentials, host, port)
        return aio.secure_channel(name, credentials, options=(*options, ("grpc.ssl_target_name_override", SERVER_NAME)))

    def _on_welcome(self, welcome: wire.Welcome) -> None:
        self._was_welcomed = True
        self._addresses.settle()
        self._delays = reconnect_delays(random.uniform, retry_interval_seconds(welcome.fence_seconds))
        self._welcome(welcome)


def _expects_tls(address: str) -> bool:
    """Return True if the server at `unix:/path` or HOST:PORT expects TLS."""
    host, _, port = address.rpartition(":")
    try:
        return not address.startswith("unix:") and bool(fetch_certificate_chain(host.strip("[]"), int(port)))
    except OSError:
        return False


def retry_interval_seconds(fence_seconds: float) -> float:
    """Return the retry interval, shortened if necessary so that the node's pool does not declare it lost."""
    within = fence_seconds / 2 if fence_seconds else RETRY_INTERVAL_SECONDS
    return max(INITIAL_DELAY_SECONDS, min(RETRY_INTERVAL_SECONDS, within))


def reconnect_delays(draw: Callable[[float, float], float], within: float = RETRY_INTERVAL_SECONDS) -> Iterator[float]:
    """Yield the delay before each connection attempt, forever. `draw` returns a random number within a range.

    The first few delays are short, because the server may just be restarting. The next delay is uniformly distributed
    between 0 and `within` seconds, so that a large fleet of agents does not reconnect at the same time.
    """
    yield draw(0, INITIAL_DELAY_SECONDS)
    for _ in range(FAST_RETRIES):
        yield draw(INITIAL_DELAY_SECONDS, min(2 * INITIAL_DELAY_SECONDS, within))
    yield draw(0, within)
    while True:
        yield draw(0.95 * within, within)


def _leaves(group: BaseExceptionGroup[BaseException]) -> list[BaseException]:
    leaves: list[BaseException] = []
    for error in group.exceptions:
        leaves.extend(_leaves(error) if isinstance(error, BaseExceptionGroup) else [error])
    return leaves


def _describe(error: BaseException) -> str:
    return f"{error.code().name}: {error.details()}" if isinstance(error, aio.AioRpcError) else str(error)
