"""Hands a job's output over from one instance to another.

Each instance talks to its agent over a Unix socket.

The job connects to its instance's socket, and the agent sends one line of JSON for each state that the job must enter.
The job must respond to each line before it receives the next. The first line on a connection is always the current
state, so a job can reconnect at any time, for example after an agent restart. See docs/plugins.md for the protocol.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import anyio
import structlog
from anyio import to_thread

from rmctl.agent.errors import (
    INVALID_RESPONSE,
    MOVE_OVER,
    NO_RESPONSE,
    NOT_READY,
    NOT_RUNNING,
)
from rmctl.agent.files.directories import InstanceDirectory
from rmctl.agent.files.secret_memory import SEARCHABLE_DIRECTORY
from rmctl.agent.shim.accounts import Account
from rmctl.agent.shim.files import PRIVATE_DIRECTORY, PRIVATE_FILE
from rmctl.agent.start_request import Applied, CommandDeferred, CommandRejected, Outcome
from rmctl.api.proto.translate import MAX_HANDOVER_BYTES
from rmctl.resources.canonical_json import Document
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.effect import NOT_CONNECTED

RESPONSE_TIMEOUT_SECONDS = 15.0
"""How long a command waits for the job to respond. The server's timeout for the agent is slightly longer."""
RETRY_SECONDS = 1.0
SOCKET_PATH_BYTES = 107
NAME_LENGTH = 16
SOCKET = "job"
"""The socket's file name in the directory that a container mounts."""
CHUNK = 64 * 1024
MAX_LINE_BYTES = 8 * MAX_HANDOVER_BYTES
"""JSON escaping can expand one byte of a string to six."""
MAX_HELLO_BYTES = 1024 * 1024
MAX_INVALID_LINES = 20
"""A job that sends more invalid lines than this is disconnected, to keep it from flooding the log."""
RESPONSE_TYPES = {"start": "started", "takeOver": "ready", "pause": "paused", "apply": "applied"}
"""Maps each of the agent's message types to the response expected from the job."""

log = structlog.get_logger()


@dataclass(frozen=True)
class HandoverProgress:
    """An instance's handover state, persisted in the instance directory.

    `over` is the number of the latest move known to have finished. `paused_by` is the number of the move that is
    pausing the output, or 0 if the output is not paused.
    """

    over: int = 0
    paused_by: int = 0
    payload: str = ""
    """The payload that the move's target sent to this instance."""
    position: str | None = None
    """The position at which the output stopped. None until the job has responded."""
    ready: str | None = None
    """The payload that this instance sends to the source. None until it is ready to take over."""
    start_at: str | None = None
    """The position at which this instance starts its output. None until the source has paused."""
    took_over: bool = False

    def instruction(self, *, takes_over: bool) -> Document:
        """Return the message that tells the job which state to enter."""
        if self.paused_by:
            return {"type": "pause", "move": self.paused_by, "payload": self.payload}
        if self.took_over or not takes_over:
            return {"type": "start"}
        if self.start_at is None:
            return {"type": "takeOver"}
        return {"type": "apply", "position": self.start_at}


def trim_handover_payloads(instances: Sequence[Instance]) -> tuple[Instance, ...]:
    """Trim handover payloads so that the Hello stays within the message size limit.

    Up to MAX_HELLO_BYTES of payloads are retained, most recently started instances first. The moves of the remaining
    instances have already finished.
    """
    remaining_bytes, retained = MAX_HELLO_BYTES, set()
    for instance in sorted(instances, key=lambda instance: instance.started_at or 0.0, reverse=True):
        remaining_bytes -= len((instance.handover or "").encode())
        if remaining_bytes >= 0:
            retained.add(instance.id)
    return tuple(i if i.id in retained or i.handover is None else replace(i, handover="") for i in instances)


class InvalidLine(Exception):
    """A line from the job violates the protocol. The message describes the violation."""


def parse_response(line: bytes | None, expected: str) -> str:
    """Parse a response of the expected type and return its payload or position, if any. Raises InvalidLine.

    `line` is None if the job sent an oversized line.
    """
    if line is None:
        raise InvalidLine(f"the line is longer than {MAX_LINE_BYTES} bytes")
    try:
        response = json.loads(line)
    except (ValueError, RecursionError):
        raise InvalidLine(f"the line is not valid JSON: {_abbreviate(line.decode(errors='replace'))}") from None
    if not isinstance(response, dict):
        raise InvalidLine(f"expected an object with a type, got {_abbreviate(response)}")
    if response.get("type") != expected:
        expectation = f'expected "{expected}"' if expected else "no response is expected"
        raise InvalidLine(f"type: {expectation}, got {_abbreviate(response.get('type'))}")
    match expected:
        case "ready":
            return _validate_string("payload", response.get("payload", ""))
        case "paused":
            return _validate_string("position", response.get("position"))
        case _:
            return ""


def _validate_string(field: str, text: object) -> str:
    if not isinstance(text, str):
        raise InvalidLine(f"{field}: expected a string, got {_abbreviate(text)}")
    try:
        size = len(text.encode())
    except UnicodeEncodeError:
        raise InvalidLine(f"{field}: must not contain an unpaired surrogate") from None
    if size > MAX_HANDOVER_BYTES:
        raise InvalidLine(f"{field}: must be at most {MAX_HANDOVER_BYTES} bytes, got {size}")
    if "\0" in text:
        raise InvalidLine(f"{field}: must not contain a null character")
    return text


def _abbreviate(value: object) -> str:
    text = json.dumps(value)
    return text if len(text) <= 40 else f"{text[:40]}…"


def socket_directory(data: Path) -> Path:
    """Return the directory for job sockets: in the data directory, or in /tmp if the paths would be too long."""
    directory = data / "sockets"
    if len(os.fsencode(directory)) + 1 + NAME_LENGTH <= SOCKET_PATH_BYTES:
        return directory
    return Path("/tmp", f"rmctl-{os.getuid()}-{_digest(os.fsencode(data))}")  # noqa: S108 (open_socket checks it)


def socket_path(data: Path, instance: str, *, in_container: bool = False) -> Path:
    """Return an instance's socket path, which is stable across agent restarts.

    A container's socket gets its own directory, which is mounted so that a restarted agent can recreate the socket.
    """
    name, directory = _digest(instance.encode()), socket_directory(data)
    return directory / name[: -len(f"/{SOCKET}")] / SOCKET if in_container else directory / name


def remove_sockets(data: Path, instances: Collection[str]) -> None:
    """Remove sockets left by a previous agent, keeping the directories that `instances` may have mounted."""
    mounted = {socket_path(data, instance, in_container=True).parent for instance in instances}
    with suppress(FileNotFoundError):
        for path in set(socket_directory(data).iterdir()) - mounted:
            if path.is_dir():
                shutil.rmtree(path, ignore_errors=True)
            else:
                path.unlink(missing_ok=True)


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:NAME_LENGTH]


def ensure_private_directory(directory: Path) -> None:
    """Create the directory, or verify that only this user can access it. Raises OSError."""
    directory.mkdir(mode=PRIVATE_DIRECTORY, exist_ok=True)
    stat = directory.lstat()
    if stat.st_uid != os.getuid() or stat.st_mode & 0o777 != PRIVATE_DIRECTORY:
        raise PermissionError(
            f"{directory} is accessible to other users: change its owner to the agent's user and set its mode to 700"
        )


class HandoverSocket:
    """Serves one instance's socket and forwards the server's handover commands to the job.

    `in_container` is True if a container has mounted the socket's directory. `account` is the job's owner, if any.
    `report` notifies the server that the instance is ready to take over, passing its payload for the source.
    """

    def __init__(
        self,
        directory: InstanceDirectory,
        path: Path,
        report: Callable[[str], Awaitable[None]],
        *,
        takes_over: bool = False,
        in_container: bool = False,
        account: Account | None = None,
        response_timeout_seconds: float = RESPONSE_TIMEOUT_SECONDS,
    ) -> None:
        self._directory = directory
        self._path = path
        self._report = report
        self._takes_over = takes_over
        self._in_container = in_container
        self._account = account
        self._directories = (path.parent, path.parent.parent) if in_container else (path.parent,)
        """The directory that contains the socket, followed by the shared socket directory if that is different."""
        self._response_timeout_seconds = response_timeout_seconds
        self.progress = HandoverProgress(**(directory.handover() or {}))
        self._server: asyncio.Server | None = None
        self._connection: JobConnection | None = None
        self._was_connected = False
        self._fault = ""
        """Why the job's response to the current pause request was invalid."""
        self._ended = False
        self._failure: Exception | None = None
        self._lock = anyio.Lock()
        self._changed = anyio.Event()

    async def open(self) -> bool:
        """Open the socket if necessary. Return False on failure, in which case the job cannot hand over."""
        if self._server is None and not self._ended:
            try:
                if self._account is None:
                    ensure_private_directory(self._directories[-1])
                self._path.parent.mkdir(mode=PRIVATE_DIRECTORY, exist_ok=True)
                self._server = await asyncio.start_unix_server(self._serve_connection, self._path)
                if self._in_container:  # the job may run as another user; the parent directory limits access
                    self._path.parent.chmod(0o755)
                    self._path.chmod(0o666)
                elif self._account is not None:
                    self._path.parent.chmod(SEARCHABLE_DIRECTORY)
                    self._path.chmod(PRIVATE_FILE)
                    os.chown(self._path, self._account.uid, -1)
            except OSError as error:
                log.warning("cannot open a job's socket", instance=self._directory.path.name, error=str(error))
        return self._server is not None

    async def watch(self) -> None:
        """Re-raise errors from connection handlers, which run outside any task group."""
        while self._failure is None:
            await self._changed.wait()
        failure, self._failure = self._failure, None
        raise failure

    def close(self) -> None:
        """Remove the socket after the instance has exited, and release any commands that are waiting for the job."""
        self._ended = True
        self._notify()
        if self._connection is not None:
            self._connection.close()
        if self._server is not None:
            self._server.close()
            self._path.unlink(missing_ok=True)
            with suppress(OSError):  # not empty if other jobs have sockets in it
                for directory in self._directories:
                    directory.rmdir()

    async def pause(self, move: int, payload: str) -> Outcome:
        """Pause the source's output and return its position. If the job does not respond in time, it is resumed."""
        async with self._lock:
            if self._takes_over and not self.progress.took_over:
                return CommandRejected(NOT_READY, "this instance has not taken over the output yet")
            if move <= self.progress.over or move < self.progress.paused_by:
                return CommandRejected(MOVE_OVER, f"move {move} of this job has already ended")
            if move != self.progress.paused_by:
                await self._store(replace(self.progress, paused_by=move, payload=payload, position=None))
                self._fault = ""
                self._send_desired_state()
        await self.open()
        await self._wait(lambda: self.progress.paused_by != move or self.progress.position is not None or self._fault)
        async with self._lock:
            if self.progress.paused_by != move:
                return CommandRejected(MOVE_OVER, f"move {move} of this job has already ended")
            if self.progress.position is not None:
                return Applied(position=self.progress.position)
            if self._ended:
                return CommandRejected(NOT_RUNNING, "the job exited before it paused its output")
            await self._end_move(move)
        return self._no_response_error()

    async def resume(self, move: int) -> Outcome:
        """Resume a source that was paused by this move or an earlier one."""
        async with self._lock:
            await self._end_move(move)
        return Applied()

    async def apply(self, position: str) -> Outcome:
        """Tell the target to start its output at `position`. Returns Applied once the job has confirmed."""
        async with self._lock:
            if self.progress.ready is None:
                return CommandRejected(NOT_READY, "this instance has not reported that it is ready to take over")
            if self.progress.start_at is None:
                await self._store(replace(self.progress, start_at=position))
                self._send_desired_state()
        await self._wait(lambda: self.progress.took_over)
        if self.progress.took_over:
            return Applied()
        if self._ended:
            return CommandRejected(NOT_RUNNING, "the job exited before it took over")
        return CommandDeferred("the job has not confirmed the takeover yet", RETRY_SECONDS)

    async def _end_move(self, move: int) -> None:
        """Record that a move has ended. Raises OSError if the disk is full, but resumes the job regardless."""
        self.progress = replace(self.progress, over=max(self.progress.over, move))
        if 0 < self.progress.paused_by <= move:
            self.progress = replace(self.progress, paused_by=0, payload="", position=None)
            self._send_desired_state()
        await self._store(self.progress)

    def _no_response_error(self) -> CommandRejected:
        advice = "use migrationStrategy: overlap or stopThenStart for this job"
        if not self._was_connected:
            return CommandRejected(
                NOT_CONNECTED, f"the job cannot hand over: it has not connected to its RM_JOB_SOCKET; {advice}"
            )
        if self._fault:
            return CommandRejected(
                INVALID_RESPONSE, f"the job sent an invalid response to `pause` and was resumed: {self._fault}"
            )
        return CommandRejected(
            NO_RESPONSE,
            f"the job did not pause its output within {self._response_timeout_seconds:g} s and was resumed: "
            f"make it respond to `pause` sooner, or {advice}",
        )

    async def _wait(self, done: Callable[[], object]) -> None:
        """Wait until `done` returns true, the instance exits, or the response timeout expires."""
        with anyio.move_on_after(self._response_timeout_seconds):
            while not done() and not self._ended:
                await self._changed.wait()

    async def _store(self, progress: HandoverProgress) -> None:
        """Persist the progress before acting on it. Raises OSError."""
        with anyio.CancelScope(shield=True):
            await to_thread.run_sync(self._directory.set_handover, asdict(progress))
            self.progress = progress
        self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = anyio.Event()

    def _send_desired_state(self) -> None:
        """Send the job its desired state, unless it has already confirmed that state or a response is outstanding."""
        connection, line = self._connection, self.progress.instruction(takes_over=self._takes_over)
        if connection is not None and connection.pending is None and connection.confirmed != line:
            connection.pending = line
            connection.send(line)

    async def _serve_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve a connection, replacing any previous one."""
        if self._connection is not None:
            self._connection.close()
        connection = self._connection = JobConnection(writer)
        self._was_connected = True
        self._send_desired_state()
        try:
            async for line in _lines(reader):
                await self._receive(connection, line)
        except OSError as error:  # the job repeats its response after it reconnects
            log.warning("cannot store a job's response; retrying the request", error=str(error))
            await anyio.sleep(RETRY_SECONDS)
        except asyncio.CancelledError:  # agent shutdown; Python 3.11 would print a traceback per connection
            return
        except Exception as error:  # noqa: BLE001 - `watch` raises it
            self._failure = error
            self._notify()
        finally:
            connection.close()
            if self._connection is connection:
                self._connection = None

    async def _receive(self, connection: JobConnection, line: bytes | None) -> None:
        async with self._lock:
            pending = connection.pending
            is_current = pending is not None and pending == self.progress.instruction(takes_over=self._takes_over)
            response_type = RESPONSE_TYPES[pending["type"]] if pending is not None else ""
            try:
                text = parse_response(line, response_type)
            except InvalidLine as fault:
                log.warning("a job sent an invalid line", instance=self._directory.path.name, fault=str(fault))
                connection.reject(str(fault))
                if is_current and response_type == "paused":
                    self._fault = str(fault)
                    self._notify()
            else:
                if is_current:  # otherwise the response is stale
                    await self._record(response_type, text)
            if pending is not None:
                connection.pending, connection.confirmed = None, pending
                self._send_desired_state()

    async def _record(self, response_type: str, text: str) -> None:
        """Store a response. The first one wins, because the server may already have seen it."""
        match response_type:
            case "ready" if self.progress.ready is None:
                await self._store(replace(self.progress, ready=text))
                await self._report(text)
            case "paused" if self.progress.position is None:
                await self._store(replace(self.progress, position=text))
            case "applied":
                await self._store(replace(self.progress, took_over=True))


class JobConnection:
    """A job's connection. Tracks the outstanding message and the last message that the job responded to."""

    def __init__(self, writer: asyncio.StreamWriter) -> None:
        self.pending: Document | None = None
        self.confirmed: Document | None = None
        self._writer = writer
        self._faults = 0

    def send(self, line: Document) -> None:
        self._writer.write(json.dumps(line).encode() + b"\n")

    def reject(self, fault: str) -> None:
        """Respond to an invalid line with an error, or disconnect if there have been too many."""
        self._faults += 1
        if self._faults > MAX_INVALID_LINES:
            self.close()
        else:
            self.send({"type": "error", "message": fault})

    def close(self) -> None:
        self._writer.transport.abort()


async def _lines(reader: asyncio.StreamReader) -> AsyncIterator[bytes | None]:
    """Yield lines until the job disconnects. An oversized line is yielded as None."""
    rest, too_long = b"", False
    with suppress(ConnectionError):
        while data := await reader.read(CHUNK):
            *lines, rest = (rest + data).split(b"\n")
            for line in lines:
                yield None if too_long or len(line) > MAX_LINE_BYTES else line
                too_long = False
            if len(rest) > MAX_LINE_BYTES:
                rest, too_long = b"", True
