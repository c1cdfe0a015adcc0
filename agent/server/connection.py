"""Maintains the connection to the server, reconnecting with backoff when it breaks."""

from __future__ import annotations

import random
import re
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from typing import NamedTuple
from urllib.parse import quote

import grpc
import structlog
from anyio import CancelScope, create_task_group, move_on_after, sleep, to_thread
from anyio.abc import TaskGroup
from grpc import aio

from rmctl.agent.errors import DownloadFailed, InvalidSettings, JoinRejected, NewEpoch, StreamLost
from rmctl.agent.server.identity import SERVER_NAME, TrustStore, fetch_certificate_chain
from rmctl.agent.server.session import AgentComponents, Session
from rmctl.api.listeners import is_loopback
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
SOCKET_PATH_BYTES = 107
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
"""With several servers configured, the agent abandons an unresponsive one within five seconds."""
REJECTION_CODES = frozenset({grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED})

log = structlog.get_logger()

HelloFactory = Callable[[], wire.Hello]
WelcomeCallback = Callable[[wire.Welcome], None]


class Target(NamedTuple):
    """A server address. `name` is the gRPC target; `host` and `port` are set if the connection uses TLS."""

    name: str
    host: str = ""
    port: int = 0


def target(address: str) -> Target:
    """Parse `unix:/path`, `HOST:PORT` or `tls://HOST:PORT`. Remote hosts always use TLS. Raises InvalidSettings."""
    if address.startswith("unix:"):
        path = address.removeprefix("unix:").removeprefix("//")
        if len(path.encode()) > SOCKET_PATH_BYTES:
            raise InvalidSettings(
                f"--server: socket path is {len(path.encode())} bytes; the limit is {SOCKET_PATH_BYTES}"
            )
        return Target(f"unix:{quote(path)}")  # gRPC parses this as a URI, where # starts a fragment
    rest = address.removeprefix("tls://")
    host, _, port = rest.rpartition(":")
    if not host or not port.isascii() or not port.isdigit() or not 1 <= int(port) <= 65535:
        raise InvalidSettings(f'--server: expected unix:/path or HOST:PORT, got "{address}"')
    bare = host.strip("[]")
    if rest == address and is_loopback(bare):
        return Target(rest)
    return Target(rest, bare, int(port))


def targets(addresses: str) -> list[Target]:
    """Parse comma-separated addresses. A socket path may itself contain commas. Raises InvalidSettings."""
    separator = r",\s*(?=unix:|tls://|[^/,]+:\d+(?:,|$))" if addresses.startswith("unix:") else r"\s*,\s*"
    return [target(address) for address in re.split(separator, addresses)]


class ServerConnection:
    """Keeps the agent connected to a server.

    `welcome` is called after each Welcome. If the server rejects the node before the first Welcome, the agent exits;
    later rejections are retried. `address` may be a comma-separated list of servers that share a database. The agent
    tries them in random order and stays with the first one that responds.
    """

    def __init__(
        self, address: str, parts: AgentComponents, trust: TrustStore, hello: HelloFactory, welcome: WelcomeCallback
    ) -> None:
        self._targets = deque(targets(address))
        random.shuffle(self._targets)
        self._options = (*OPTIONS, *FAILOVER_OPTIONS) if len(self._targets) > 1 else OPTIONS
        self._untried = len(self._targets)
        self._trust = trust
        self._parts = parts
        self._hello = hello
        self._welcome = welcome
        self.session: Session | None = None
        self._was_welcomed = False
        self._session_scope: CancelScope | None = None
        self._delays = reconnect_delays(random.uniform)

    @property
    def _target(self) -> Target:
        return self._targets[0]

    async def run(self) -> None:
        """Connect and reconnect until cancelled. Raises JoinRejected if the server rejects this node."""
        async with create_task_group() as work:
            while True:
                log.warning("not connected; retrying", reason=await self._connect(work))
                await sleep(self._next_server())

    def _next_server(self) -> float:
        """Switch to the next server and return the delay in seconds, which stays short until all have been tried."""
        self._targets.rotate()
        self._untried -= 1
        if self._untried:
            return next(reconnect_delays(random.uniform))
        self._untried = len(self._targets)
        return next(self._delays)

    def reconnect(self) -> None:
        """Reconnect in order to send a new Hello after an inventory change."""
        if self._session_scope is not None:
            self._session_scope.cancel()

    async def _connect(self, work: TaskGroup) -> str:
        """Run one session and return the reason why it ended."""
        with move_on_after(IDLE_WAIT_SECONDS):
            await self._parts.commands.wait_until_idle()
        errors: list[BaseException] = []
        try:
            new_channel = await self._channel(self._options)
        except OSError as unreachable:
            return f"{self._target.name}: {unreachable}"
        async with new_channel as channel:
            with CancelScope() as self._session_scope:
                try:
                    self.session = Session(self._parts, work, self._hello(), self._on_welcome)
                    await self.session.run(AgentsStub(channel))
                except* (StreamLost, grpc.RpcError) as group:
                    errors.extend(_leaves(group))
            if self._session_scope.cancelled_caught:
                return "the inventory changed; reconnecting to report it"
        for error in errors:
            if isinstance(error, NewEpoch):
                self._delays = reconnect_delays(random.uniform)
            if isinstance(error, aio.AioRpcError) and error.code() in REJECTION_CODES and not self._was_welcomed:
                raise JoinRejected(f"{error.code().name}: {error.details()}")
        if (
            not self._was_welcomed
            and not self._target.host
            and await to_thread.run_sync(_expects_tls, self._target.name)
        ):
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
        return await self._channel((*DOWNLOAD_OPTIONS, *WINDOW_OPTIONS))

    async def _channel(self, options: Sequence[tuple[str, int]]) -> aio.Channel:
        """Open a channel. Raises OSError if the server is unreachable, and JoinRejected if its CA does not match."""
        name, host, port = self._target
        if not host:
            return aio.insecure_channel(name, options=options)
        credentials = await to_thread.run_sync(self._trust.credentials, host, port)
        return aio.secure_channel(name, credentials, options=(*options, ("grpc.ssl_target_name_override", SERVER_NAME)))

    def _on_welcome(self, welcome: wire.Welcome) -> None:
        self._was_welcomed = True
        self._untried = len(self._targets)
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
