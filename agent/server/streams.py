"""Attaches to the streams that the server opens, and runs each request's handler."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import anyio
import structlog
from anyio.abc import TaskStatus
from grpc import aio

from rmctl.agent.errors import JoinRejected, root_cause
from rmctl.agent.jobs.supervisor import Supervisor
from rmctl.agent.start_request import Applied, CommandRejected, Outcome
from rmctl.agent.streams import copying, tunnel
from rmctl.agent.streams.exec import run_command
from rmctl.agent.streams.stream import Stream
from rmctl.agent.tasks import supervised
from rmctl.agent.volumes.operations import CopyOperations
from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.stream_calls import AgentCall, Disconnected, attach
from rmctl.resources import streams
from rmctl.resources.records import copy_requests
from rmctl.resources.records.copy_requests import VolumeStream
from rmctl.resources.records.effect import UNSUPPORTED
from rmctl.resources.streams import Exit, Frame, MalformedStream, StreamError, StreamRequest

Handler = Callable[[Stream, Any], Awaitable[Exit | None]]
HANDLERS: Mapping[type[StreamRequest], Handler] = {
    streams.Exec: run_command,
    streams.Read: copying.read,
    streams.Write: copying.write,
    streams.Connect: tunnel.connect,
}
Request = StreamRequest | VolumeStream
Dial = Callable[[], Awaitable[aio.Channel]]

log = structlog.get_logger()


class StreamDispatcher:
    """Each stream has its own connection, so it delays no heartbeat and survives the agent's reconnects."""

    def __init__(self, supervisor: Supervisor, copies: CopyOperations) -> None:
        self._copies = copies
        self._supervisor = supervisor
        self._scopes: dict[str, anyio.CancelScope] = {}

    async def run(self, dial: Dial, credential: Callable[[], str], task_status: TaskStatus[None]) -> None:
        """Serve streams until cancelled, which ends them."""
        self._dial, self._credential = dial, credential
        async with anyio.create_task_group() as self._tasks:
            task_status.started()
            await anyio.sleep_forever()

    def open(self, opened: wire.OpenStream) -> Outcome:
        try:
            request = _parse(opened)
        except (MalformedStream, ValueError) as error:  # the server has accepted it, so it is newer than this agent
            return CommandRejected(UNSUPPORTED, error.message if isinstance(error, MalformedStream) else str(error))
        self._scopes[opened.ticket] = anyio.CancelScope()
        self._tasks.start_soon(partial(supervised, self._attach, opened, request, recover=_abandon))
        return Applied()

    def close(self, ticket: str) -> Outcome:
        if ticket in self._scopes:
            self._scopes[ticket].cancel()
        return Applied()

    @asynccontextmanager
    async def connect(self, ticket: str) -> AsyncIterator[AgentCall]:
        async with await self._dial() as channel:
            yield attach(channel, ticket, self._credential())

    async def _attach(self, opened: wire.OpenStream, request: Request) -> None:
        try:
            with self._scopes[opened.ticket]:
                async with self.connect(opened.ticket) as call:
                    await self._serve(call, opened, request)
        except* (Disconnected, MalformedStream, OSError, JoinRejected) as errors:
            if reason := str(root_cause(errors)):
                log.info("a stream broke", instance=opened.instance_id, reason=reason)
        finally:
            del self._scopes[opened.ticket]

    async def _serve(self, call: AgentCall, opened: wire.OpenStream, request: Request) -> None:
        """Raises Disconnected when the server ends the call, which it does once it has read the status."""
        stream = Stream(self._supervisor, opened, lambda frame: call.write(frame.encode()))
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(_receive, call, stream)
            tasks.start_soon(call.ping, opened.ping_seconds or streams.PING_SECONDS)
            handler = self._copies.serve if isinstance(request, VolumeStream) else HANDLERS[type(request)]
            status = await _handle(handler, stream, request)
            await call.write(streams.status_frame(status).encode())


def _parse(opened: wire.OpenStream) -> Request:
    request = copy_requests.parse(json.loads(opened.volume)) if opened.volume else None
    return request if isinstance(request, VolumeStream) else streams.parse_request(json.loads(opened.request))


async def _handle(handler: Handler, stream: Stream, request: Request) -> Exit | StreamError:
    try:
        return await handler(stream, request) or Exit()
    except Exception as error:
        cause = root_cause(error)
        if isinstance(cause, Disconnected):
            raise
        if isinstance(cause, StreamError):
            return cause
        log.exception("a stream's handler failed", instance=stream.instance_id)
        return StreamError(500, "InternalError", f"internal error in the agent: {type(cause).__name__}: {cause}")
    finally:
        stream.close()


async def _receive(call: AgentCall, stream: Stream) -> None:
    while True:
        message = await call.read()
        await stream.deliver(Frame(streams.channel_of(message, streams.FROM_CLIENT), message[streams.HEADER.size :]))


async def _abandon(_problem: str) -> None:
    """A stream has no state to repair, and its client fails when it gets no status."""
