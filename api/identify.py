"""The gRPC call with which agents and servers learn which server, if any, is at an address."""

from __future__ import annotations

from typing import Any

import grpc
from grpc import aio

SERVICE = "rmctl.server.v1.Identity"
TIMEOUT_SECONDS = 3.0


def handler(server_id: str) -> grpc.GenericRpcHandler[bytes, bytes]:
    """The ID is random and grants nothing, so the call needs no credential."""

    async def respond(_request: bytes, _context: object) -> bytes:
        return server_id.encode()

    return grpc.method_handlers_generic_handler(SERVICE, {"Identify": grpc.unary_unary_rpc_method_handler(respond)})


async def identify(channel: aio.Channel) -> str | None:
    """Return the ID of the server that responds, if any, and close the channel."""
    try:
        return await fetch_identity(channel)
    except aio.AioRpcError:
        return None


async def fetch_identity(channel: aio.Channel) -> str:
    """Like `identify`, but raises AioRpcError."""
    async with channel:
        call: Any = channel.unary_unary(f"/{SERVICE}/Identify", None, None)
        reply: bytes = await call(b"", timeout=TIMEOUT_SECONDS)
    return reply.decode(errors="replace")
