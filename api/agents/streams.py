"""Matches each stream's ticket with its agent's `Streams/Attach` call, forwarding the call to the ticket's server."""

from __future__ import annotations

import asyncio
import json
import secrets
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Protocol

import anyio
import grpc
import structlog
from anyio import to_thread
from grpc import aio

from rmctl.api.agents.join import INVALID_CREDENTIAL
from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.stream_calls import PULL_TICKET, SERVICE, AgentCall, Disconnected, RateLimit, attach
from rmctl.controllers.providers.agent_commands import CloseStream, OpenStream
from rmctl.resources.records import copy_requests
from rmctl.resources.records.copies import CopyRef
from rmctl.resources.records.copy_requests import FillCopy, VolumeStream
from rmctl.resources.records.effect import Applied, ApplyResult, Unknown
from rmctl.resources.records.effect_kinds import FILL_COPY
from rmctl.resources.streams import PING_SECONDS, StreamError, StreamRequest, request_document, status_frame
from rmctl.store import effects
from rmctl.store.auth import node_credentials
from rmctl.store.cluster import servers
from rmctl.store.errors import StoreError
from rmctl.store.store import Store

log = structlog.get_logger("rmctl.agents")
TICKET_SECONDS = 10.0
CLOSE_ATTEMPTS = 10
CLOSE_RETRY_SECONDS = 3.0
MAX_CONCURRENT_CALLS = 32
INVALID_TICKET = "the ticket has expired, has already been used, or was issued to another node"
Send = Callable[[str, OpenStream | CloseStream, float], ApplyResult]
Context = aio.ServicerContext[bytes, bytes]


class Peers(Protocol):
    """The other servers; see `Relay`."""

    def dial_for_stream(self, address: str) -> aio.Channel: ...

    async def await_loss(self, peer_id: str, node: str | None) -> str: ...


@dataclass
class _Ticket:
    node: str
    call: asyncio.Future[AgentCall] = field(default_factory=asyncio.Future)
    released: asyncio.Event = field(default_factory=asyncio.Event)


class Switchboard:
    """The `Streams` service. `peers` is None if the store is not shared."""

    def __init__(self, store: Store, send: Send, peers: Peers | None, heartbeat_seconds: float) -> None:
        self._store = store
        self._send = send
        self._peers = peers
        self.ping_seconds = min(heartbeat_seconds, PING_SECONDS)
        self.limit = RateLimit(0)
        """The rate that moves share with the streams of clients."""
        self._tickets: dict[str, _Ticket] = {}
        self._limiter = anyio.CapacityLimiter(MAX_CONCURRENT_CALLS)
        self._read_limiter = anyio.CapacityLimiter(2)

    def handler(self) -> grpc.GenericRpcHandler[bytes, bytes]:
        method = grpc.stream_stream_rpc_method_handler(self._attach)
        return grpc.method_handlers_generic_handler(SERVICE, {"Attach": method})

    @asynccontextmanager
    async def open(
        self, node: str, instance: str, folder: tuple[str, str, str], request: StreamRequest | VolumeStream
    ) -> AsyncIterator[AgentCall | ApplyResult]:
        """Yield the agent's call, or the reason why there is none. `folder` is the job's project, name and UID."""
        key = f"{self._store.server}/{secrets.token_urlsafe()}"
        ticket = self._tickets[key] = _Ticket(node)
        volume = json.dumps(copy_requests.to_document(request)) if isinstance(request, VolumeStream) else ""
        document = json.dumps({} if isinstance(request, VolumeStream) else request_document(request))
        effect = f"stream:{secrets.token_hex()}"
        command = OpenStream(effect, key, instance, *folder, document, self.ping_seconds, volume=volume)
        expiry = asyncio.get_running_loop().time() + TICKET_SECONDS
        try:
            result = await self._send_in_thread(node, command)
            if isinstance(result, Applied):
                await asyncio.wait([ticket.call], timeout=expiry - asyncio.get_running_loop().time())
                result = Unknown(f"the agent on {node} did not connect within {TICKET_SECONDS:g} s")
            yield ticket.call.result() if ticket.call.done() else result
        finally:
            self._tickets.pop(key, None)
            ticket.released.set()

    async def _send_in_thread(self, node: str, command: OpenStream | CloseStream) -> ApplyResult:
        return await to_thread.run_sync(
            self._send, node, command, TICKET_SECONDS, abandon_on_cancel=True, limiter=self._limiter
        )

    async def _attach(self, _requests: object, context: Context) -> None:
        received: Any = context.invocation_metadata()
        metadata = dict(received)
        key, credential = metadata.get("ticket", ""), metadata.get("credential-bin", b"").decode(errors="replace")
        try:
            node, address = await to_thread.run_sync(self._look_up, key, credential, limiter=self._read_limiter)
        except StoreError as error:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))
        if node is None:
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, INVALID_CREDENTIAL)
        call = AgentCall(context)
        if key.startswith(PULL_TICKET):
            return await self._pull(call, node, key.removeprefix(PULL_TICKET))
        if key in self._tickets and self._tickets[key].node == node:
            ticket = self._tickets.pop(key)
            ticket.call.set_result(call)
            with self._following(call, metadata.get("forwarded", ""), node):
                await ticket.released.wait()
        elif address and self._peers is not None and not metadata.get("forwarded"):
            async with self._peers.dial_for_stream(address) as channel:
                onward = attach(channel, key, credential, forwarded_by=self._store.server)
                with self._following(onward, key.rpartition("/")[0]):
                    await _splice(call, onward)
        else:
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, INVALID_TICKET)
        if call.is_writing or call.is_broken:
            await self._close(node, key)
        return None

    @contextmanager
    def _following(self, call: AgentCall, peer_id: str, node: str | None = None) -> Iterator[None]:
        """End a call to or from another server when that server fails. A hung server closes no connection."""
        if self._peers is None or not peer_id:
            yield
            return

        async def follow(peers: Peers) -> None:
            reason = await peers.await_loss(peer_id, node)
            log.warning("ending a forwarded stream", reason=reason)
            call.abandon(reason)

        task = asyncio.create_task(follow(self._peers))
        try:
            yield
        finally:
            task.cancel()

    async def _pull(self, target: AgentCall, node: str, effect: str) -> None:
        """Connect a move's target to its source. The target repeats its call if this one ends without a status."""
        problem = "the server has no such move in progress"
        with suppress(StoreError):
            if fill := await to_thread.run_sync(self._find_move, node, effect, limiter=self._read_limiter):
                request = VolumeStream("sendSealed" if fill.final else "send", CopyRef(fill.source))
                async with self.open(fill.source_node, "", ("", "", ""), request) as source:
                    if isinstance(source, AgentCall):
                        return await _splice(target, source, self.limit)
                problem = f"{fill.source_node} is not responding"
        with suppress(Disconnected):
            return await target.write(status_frame(StreamError(503, "ServiceUnavailable", problem)).encode())

    def _find_move(self, node: str, effect: str) -> FillCopy | None:
        uid, _, key = effect.partition(":")
        with self._store.read() as tx:
            record = effects.find(tx, uid, key)
        if record is None or record.final or (record.kind, record.target) != (FILL_COPY, node):
            return None
        request = copy_requests.parse(record.request)
        return request if isinstance(request, FillCopy) and request.source else None

    def _look_up(self, key: str, credential: str) -> tuple[str | None, str]:
        """Return the credential's node, and the address of the ticket's server if that is another one."""
        issuer = key.rpartition("/")[0]
        with self._store.read() as tx:
            others = servers.list_live(tx) if issuer != self._store.server else ()
            address = next((server.address for server in others if server.id == issuer), "")
            return node_credentials.node_of(tx, credential), address

    async def _close(self, node: str, key: str) -> None:
        """Have the agent cancel the call, whereupon gRPC cancels this handler.

        Returning would not do: gRPC queues the end of a call behind input that the command may never read.
        """
        for _ in range(CLOSE_ATTEMPTS):
            await self._send_in_thread(node, CloseStream(f"stream:{secrets.token_hex()}", key))
            await asyncio.sleep(CLOSE_RETRY_SECONDS)


def stream_command_to_wire(command: OpenStream | CloseStream) -> wire.Command:
    if isinstance(command, CloseStream):
        return wire.Command(effect_id=command.effect, close_stream=wire.CloseStream(ticket=command.ticket))
    opened = wire.OpenStream(
        ticket=command.ticket,
        instance_id=command.instance,
        folder=wire.JobFolder(project=command.project, job=command.job, job_uid=command.job_uid),
        request=command.request,
        ping_seconds=command.ping_seconds,
        volume=command.volume,
    )
    return wire.Command(effect_id=command.effect, open_stream=opened)


async def _splice(agent: AgentCall, server: AgentCall, limit: RateLimit | None = None) -> None:
    """Copy messages in both directions until either call ends."""

    async def copy(source: AgentCall, target: AgentCall) -> None:
        with suppress(Disconnected):
            while True:
                message = await source.read()
                if limit is not None and (seconds := limit.reserve(len(message), anyio.current_time())):
                    await anyio.sleep(seconds)
                await target.write(message)
        tasks.cancel_scope.cancel()

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(copy, agent, server)
        tasks.start_soon(copy, server, agent)
