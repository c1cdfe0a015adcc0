"""Forwards `exec`, log reads and stream commands to the server that holds the node's stream.

Requests travel at most one hop.
"""

from __future__ import annotations

import hmac
import re
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any
from urllib.parse import quote

import anyio
import grpc
from anyio import to_thread
from grpc import aio
from pydantic import BaseModel, ConfigDict

from rmctl.api.agents.service import MAX_MESSAGE_BYTES
from rmctl.api.identify import fetch_identity
from rmctl.api.listeners import listener
from rmctl.api.pinned_authority import SERVER_NAME
from rmctl.controllers.providers.agent_commands import CloseStream, Command, ExecJob, OpenStream, PullImage, ReadOutput
from rmctl.controllers.providers.agent_driver import Connections
from rmctl.resources.canonical_json import without
from rmctl.resources.records.effect import Applied, ApplyResult, Unknown
from rmctl.resources.streams import WINDOW_OPTIONS
from rmctl.store.cluster import roster, servers, streams
from rmctl.store.cluster.roster import ClusterMember
from rmctl.store.errors import Failed, StoreError
from rmctl.store.store import Store

SERVICE = "rmctl.server.v1.Servers"
TIMEOUT_MARGIN_SECONDS = 2.0
MAX_CONCURRENT_CALLS = 64
PEER_POLL_SECONDS = 1.0
OPTIONS = (
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
)
GRPC_PREAMBLE = re.compile(r".*last error: [A-Z_]+: \S+: ")
"""What precedes the connection's own error in gRPC's message."""
Relayed = ExecJob | PullImage | ReadOutput | OpenStream | CloseStream


class RelayRequest(BaseModel):
    model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")

    node: str
    command: Relayed
    seconds: float


class RelayResponse(BaseModel):
    model_config = RelayRequest.model_config

    answer: ApplyResult
    output: dict[str, bytes] = {}
    """The binary fields of the result's detail."""


def encode_result(result: ApplyResult) -> bytes:
    output = {}
    if isinstance(result, Applied):
        output = {key: value for key, value in result.detail.items() if isinstance(value, bytes)}
        result = Applied(result.ref, without(result.detail, *output))
    return RelayResponse(answer=result, output=output).model_dump_json().encode()


def decode_result(data: bytes) -> ApplyResult:
    reply = RelayResponse.model_validate_json(data)
    result = reply.answer
    return Applied(result.ref, result.detail | reply.output) if isinstance(result, Applied) else result


def _describe_failure(error: aio.AioRpcError) -> str:
    if error.code() == grpc.StatusCode.DEADLINE_EXCEEDED or not (details := error.details()):
        return "no response"
    return GRPC_PREAMBLE.sub("", details).strip().removesuffix(": OK")


class Relay:
    """The relay's client and server. Servers authenticate with `token`, and over TLS also with the `ca` certificate."""

    def __init__(self, store: Store, connections: Connections, token: str, ca: bytes | None) -> None:
        self._store = store
        self._connections = connections
        self._token = token
        self._ca = ca
        self._limiter = anyio.CapacityLimiter(MAX_CONCURRENT_CALLS)
        self._read_limiter = anyio.CapacityLimiter(1)

    def handler(self) -> grpc.GenericRpcHandler[bytes, bytes]:
        """Return the gRPC handler to register on the agent listeners."""
        return grpc.method_handlers_generic_handler(SERVICE, {"Send": grpc.unary_unary_rpc_method_handler(self._serve)})

    def send(self, node: str, command: Command, seconds: float) -> ApplyResult:
        """Like `Connections.send`, but the node may be connected to any server."""
        other = None
        with suppress(Failed), self._store.read() as tx:  # without the database only local nodes are reachable
            owner = streams.find_server(tx, node)
            other = next(
                (server for server in servers.list_live(tx) if server.id == owner != tx.server and server.address), None
            )
        if other is None:
            return self._connections.send(node, command, seconds=seconds)
        assert isinstance(command, Relayed), "effects are claimed by their node's server"
        request = RelayRequest(node=node, command=command, seconds=seconds).model_dump_json().encode()
        try:
            with self._dial(other.address) as channel:
                call: Any = channel.unary_unary(f"/{SERVICE}/Send", None, None)
                reply = call(request, timeout=seconds + TIMEOUT_MARGIN_SECONDS, metadata=(("token", self._token),))
        except grpc.RpcError as error:
            reason = error.code().name.lower().replace("_", " ")
            return Unknown(
                f"{node} is connected to server {other.name}, and the call to {other.address} failed: {reason}"
            )
        return decode_result(reply)

    def dial_for_stream(self, address: str) -> aio.Channel:
        channel: aio.Channel = self._dial(address, aio, (*OPTIONS, *WINDOW_OPTIONS))
        return channel

    async def find_problem(self, peer: ClusterMember) -> str | None:
        """Return why the peer cannot be reached at its address, or None."""
        try:
            responder = await fetch_identity(self._dial(peer.address, aio))
        except aio.AioRpcError as error:
            return _describe_failure(error)
        return None if responder == peer.id else "another server responds there"

    async def await_loss(self, peer_id: str, node: str | None) -> str:
        """Wait until a stream through the peer is beyond hope, and return why.

        That is when the peer's lease has ended, or `node` has left the peer for another server and the peer does not
        respond. Nodes also leave healthy servers, whose streams continue.
        """
        while True:
            await anyio.sleep(PEER_POLL_SECONDS)
            with suppress(StoreError):  # a stream outlasts an outage of the database
                peer, owner = await to_thread.run_sync(self._look_up, peer_id, node, limiter=self._read_limiter)
                if peer is None:
                    return "the other server is no longer running"
                if owner not in (None, peer_id) and await self.find_problem(peer):
                    return f"{node} has left server {peer.name}, which is not responding"

    def _look_up(self, peer_id: str, node: str | None) -> tuple[ClusterMember | None, str | None]:
        with self._store.read() as tx:
            peer = next((member for member in roster.list_running(tx) if member.id == peer_id), None)
            return peer, None if node is None else streams.find_server(tx, node)

    def _dial(self, address: str, api: Any = grpc, options: Sequence[tuple[str, object]] = OPTIONS) -> Any:
        if address.startswith("unix:"):
            return api.insecure_channel(f"unix:{quote(address.removeprefix('unix:'))}", options)
        other = listener(address)
        if not other.tls:
            return api.insecure_channel(other.address, options)
        options = (*options, ("grpc.ssl_target_name_override", SERVER_NAME))
        return api.secure_channel(other.address, grpc.ssl_channel_credentials(self._ca), options)

    async def _serve(self, request: bytes, context: aio.ServicerContext[bytes, bytes]) -> bytes:
        metadata: Any = context.invocation_metadata()
        if not hmac.compare_digest(str(dict(metadata).get("token")).encode(), self._token.encode()):
            await context.abort(
                grpc.StatusCode.UNAUTHENTICATED, "only servers that share this database may call this method"
            )
        relayed = RelayRequest.model_validate_json(request)
        send = partial(self._connections.send, relayed.node, relayed.command, seconds=relayed.seconds)
        return encode_result(await to_thread.run_sync(send, limiter=self._limiter))
