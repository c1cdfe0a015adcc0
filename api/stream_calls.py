"""Both ends of the gRPC call `Streams/Attach`, which carries one frame per message."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from typing import Any

import anyio
import grpc
from grpc import aio

from rmctl.resources import streams

SERVICE = "rmctl.agent.v1.Streams"
PULL_TICKET = "pull:"
"""With the ID of a pending FillCopy effect, this is the ticket for a stream from the source of that move."""
SMALL_FRAME_BYTES = 4096
BURST_SECONDS = 0.05


class RateLimit:
    """Shares a rate among streams, in arrival order; 0 is unlimited. Small frames, like keystrokes, never wait."""

    def __init__(self, bytes_per_second: float) -> None:
        self._rate = bytes_per_second
        self._free_at = 0.0

    def reserve(self, size: int, now: float) -> float:
        """Return how many seconds a frame must wait."""
        if not self._rate or size < SMALL_FRAME_BYTES:
            return 0.0
        self._free_at = max(self._free_at, now - BURST_SECONDS) + size / self._rate
        return max(0.0, self._free_at - now)


class Disconnected(Exception):
    """The call has ended. The message is empty if the peer ended it in an orderly way."""


class AgentCall:
    """Wraps a client's call or a server's context. Both methods raise Disconnected."""

    def __init__(self, call: Any) -> None:
        self._call = call
        self._write_lock = anyio.Lock(fast_acquire=True)
        self.is_writing = False
        """Stays true if a write has failed, or was abandoned while the peer was not reading."""
        self.is_broken = False
        self._abandoned_because = ""
        self._pending: set[anyio.CancelScope] = set()

    def abandon(self, reason: str) -> None:
        """Fail the pending and all further reads and writes."""
        self._abandoned_because, self.is_broken = reason, True
        for scope in self._pending:
            scope.cancel()

    @contextmanager
    def _unless_abandoned(self, timeout_seconds: float = math.inf) -> Iterator[None]:
        if self._abandoned_because:
            raise Disconnected(self._abandoned_because)
        with anyio.move_on_after(timeout_seconds) as scope:
            self._pending.add(scope)
            try:
                yield
            finally:
                self._pending.remove(scope)
        if scope.cancelled_caught:
            raise Disconnected(self._abandoned_because or f"nothing was received for {timeout_seconds:g} s")

    async def read(self) -> bytes:
        with self._unless_abandoned(streams.SILENCE_SECONDS):
            message = await _translated(self._call.read())
        if not isinstance(message, bytes):
            self.is_broken = True
            raise Disconnected
        return message

    async def write(self, message: bytes) -> None:
        async with self._write_lock:
            if self.is_writing:
                raise Disconnected
            self.is_writing = True
            with self._unless_abandoned():
                await _translated(self._call.write(message))
            self.is_writing = False

    async def ping(self, seconds: float) -> None:
        """Send pings until cancelled."""
        while True:
            await anyio.sleep(seconds)
            await self.write(streams.Frame(streams.StreamChannel.PING).encode())


async def read_output(call: AgentCall, max_bytes: int) -> bytes:
    """Collect the output, which is cut off soon after `max_bytes`. Raises Disconnected and StreamError."""
    output = bytearray()
    while len(output) <= max_bytes:
        message = await call.read()
        data = message[streams.HEADER.size :]
        match streams.channel_of(message, streams.FROM_AGENT):
            case streams.StreamChannel.OUTPUT:
                output += data
            case streams.StreamChannel.STATUS:
                if isinstance(status := streams.parse_status(data), streams.StreamError):
                    raise status
                break
    return bytes(output)


def attach(channel: aio.Channel, ticket: str, credential: str, *, forwarded_by: str = "") -> AgentCall:
    metadata = (("ticket", ticket), ("credential-bin", credential.encode()), ("forwarded", forwarded_by))
    method: Any = channel.stream_stream(f"/{SERVICE}/Attach", None, None)
    return AgentCall(method(metadata=metadata))


async def _translated(operation: Awaitable[object]) -> object:
    try:
        return await operation
    except aio.AioRpcError as error:
        if error.code() == grpc.StatusCode.INTERNAL:  # gRPC's status for a write to a connection that has broken
            raise Disconnected("the connection to the server broke") from None
        raise Disconnected(f"{error.code().name}: {error.details()}") from None
    except (asyncio.InvalidStateError, aio.BaseError, grpc.RpcError):
        raise Disconnected from None
    except asyncio.CancelledError:  # gRPC also raises it for a call that has failed
        if (task := asyncio.current_task()) is not None and task.cancelling():
            raise
        raise Disconnected from None
