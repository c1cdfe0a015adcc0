"""The agent's end of a stream into a job, as its handler sees it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

import anyio

from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.jobs.supervisor import Supervisor
from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.streams import TERMINAL_SIZE, Frame, StreamChannel, StreamError, split


class Stream:
    """If the stream breaks, its handler is cancelled, and any thread that still uses it gets BrokenPipeError."""

    def __init__(
        self, supervisor: Supervisor, opened: wire.OpenStream, write: Callable[[Frame], Awaitable[None]]
    ) -> None:
        self.supervisor = supervisor
        self.instance_id = opened.instance_id
        self.folder = opened.folder
        self.on_resize: Callable[[int, int], None] = lambda _rows, _columns: None
        self._write = write
        self._deliveries, self._input = anyio.create_memory_object_stream[bytes](1)
        self._is_input_closed = self._is_closed = False

    def running(self) -> JobInstance:
        """Return the instance. Raises StreamError unless it is running."""
        instance = self.supervisor.find(self.instance_id)
        if instance is None or not instance.facts.alive:
            raise StreamError(409, "Conflict", "the job is no longer running on its node")
        return instance

    async def receive(self) -> bytes:
        """Return the next input, or nothing once the client has closed its input."""
        try:
            data = b"" if self._is_input_closed else await self._input.receive()
        except (anyio.EndOfStream, anyio.ClosedResourceError):
            raise BrokenPipeError from None
        self._is_input_closed = not data
        return data

    async def copy_input(self, write: Callable[[bytes], Awaitable[None]]) -> None:
        while data := await self.receive():
            await write(data)

    async def send(self, data: bytes, channel: StreamChannel = StreamChannel.OUTPUT) -> None:
        """Send output of any size. Blocks while the client is not reading."""
        for frame in split(channel, data):
            if self._is_closed:
                raise BrokenPipeError
            await self._write(frame)

    async def warn(self, text: str) -> None:
        await self.send(f"rmctl: warning: {text}\n".encode(errors="surrogateescape"), StreamChannel.ERROR)

    async def close_output(self) -> None:
        await self._write(Frame(StreamChannel.CLOSE))

    async def deliver(self, frame: Frame) -> None:
        """Pass a client's frame to the handler. Blocks while the handler is not reading."""
        if frame.channel is StreamChannel.RESIZE and not self._is_closed:
            self.on_resize(*TERMINAL_SIZE.unpack(frame.data))
        elif (frame.data or frame.channel is StreamChannel.CLOSE) and not self._is_input_closed:
            with suppress(anyio.BrokenResourceError, anyio.ClosedResourceError):
                await self._deliveries.send(frame.data)

    def close(self) -> None:
        """Discard all further input."""
        self._is_closed = True
        self._deliveries.close()
        self._input.close()
