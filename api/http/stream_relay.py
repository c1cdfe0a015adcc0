"""Copies a stream's frames between the client's upgraded connection and the agent's call."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress

import anyio

from rmctl.api.stream_calls import AgentCall, Disconnected, RateLimit
from rmctl.resources import streams
from rmctl.resources.streams import FROM_AGENT, FROM_CLIENT, HEADER, MalformedStream, StreamChannel, StreamError

CLIENT_GONE = StreamError(499, "ClientDisconnected", "the client disconnected")


class StreamRelay:
    """Each direction reads only after its last write has drained, so a slow reader stalls the writer."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, limit: RateLimit) -> None:
        self._reader = reader
        self._writer = writer
        self._limit = limit
        self.input_bytes = self.output_bytes = 0

    async def run(
        self, agent: AgentCall, agent_lost: StreamError, *watchers: Callable[[], Coroutine[None, None, None]]
    ) -> StreamError | None:
        """Relay until the client has been sent a status. A watcher ends the stream early by raising StreamError.

        Returns the error, or None if the status is the agent's.
        """
        failure: StreamError | None = None
        try:
            async with anyio.create_task_group() as tasks:
                for watcher in watchers:
                    tasks.start_soon(watcher)
                tasks.start_soon(self._copy_input, agent)
                await self._copy_output(agent)
                tasks.cancel_scope.cancel()
        except* Disconnected:
            failure = agent_lost
        except* (OSError, EOFError):
            failure = CLIENT_GONE
        except* StreamError as errors:
            failure = next(error for error in errors.exceptions if isinstance(error, StreamError))
        if failure is not None and not self._writer.is_closing():
            self._writer.write(streams.status_frame(failure).encode())
        return failure

    async def linger(self) -> None:
        """Discard input until the client closes. Closing first would reset the connection and lose unread output."""
        with suppress(OSError):
            while await asyncio.wait_for(self._reader.read(streams.MAX_FRAME_BYTES), streams.SILENCE_SECONDS):
                pass

    async def _copy_input(self, agent: AgentCall) -> None:
        while True:
            with anyio.fail_after(streams.SILENCE_SECONDS):
                header = await self._reader.readexactly(HEADER.size)
                data = await self._reader.readexactly(streams.data_size(header, FROM_CLIENT))
            self.input_bytes += len(data)
            await self._throttle(len(data))
            with suppress(Disconnected):  # the other direction ends the stream, after any output that has arrived
                await agent.write(header + data)
            await anyio.lowlevel.checkpoint_if_cancelled()

    async def _copy_output(self, agent: AgentCall) -> None:
        while True:
            message = await agent.read()
            try:
                channel = streams.channel_of(message, FROM_AGENT)
            except MalformedStream as error:
                raise StreamError(502, "BadGateway", f"the agent sent an invalid frame: {error}") from None
            await self._throttle(len(message))
            self._writer.write(message)
            if channel is StreamChannel.STATUS:
                return
            self.output_bytes += len(message) - HEADER.size
            await self._writer.drain()

    async def _throttle(self, size: int) -> None:
        if seconds := self._limit.reserve(size, anyio.current_time()):
            await anyio.sleep(seconds)
