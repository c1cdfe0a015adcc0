"""Hands the output of a job over between two of its instances, each of which talks to its agent over a socket.

The job connects to the socket of its instance, and the agent sends it a line of JSON for each state that it has to be
in. The job answers every line, and only then gets the next one. The first line of a connection is the present state, so
that a job can connect again at any time, for example after a restart of the agent. docs/handover.md has the protocol.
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
    INVALID_ANSWER,
    MOVE_OVER,
    NO_ANSWER,
    NOT_CONNECTED,
    NOT_READY,
    NOT_RUNNING,
)
from rmctl.agent.jobs.folders import Folder
from rmctl.agent.order import Applied, Deferred, Outcome, Rejected
from rmctl.agent.shim.files import PRIVATE_FOLDER
from rmctl.api.proto.translate import MAX_HANDOVER_BYTES
from rmctl.resources.canonical_json import Document
from rmctl.resources.records.agent_report import Instance

ANSWER_SECONDS = 15.0
"""How long a command waits for the job. The server waits for the agent a little longer."""
RETRY_SECONDS = 1.0
SOCKET_PATH_BYTES = 107
NAME_LENGTH = 16
SOCKET = "job"
"""The name of the socket in the folder of a container."""
CHUNK = 64 * 1024
MAX_LINE_BYTES = 8 * MAX_HANDOVER_BYTES
"""JSON may need six bytes for one byte of a text."""
MAX_HELLO_BYTES = 1024 * 1024
MAX_FAULTS = 20
"""A job that sends so many invalid lines is disconnected, so that it does not fill the log."""
ANSWERS = {"start": "started", "takeOver": "ready", "pause": "paused", "apply": "applied"}
"""The lines of the agent, and the answer of the job to each."""

log = structlog.get_logger()


@dataclass(frozen=True)
class Progress:
    """How far the moves of an instance are. It is stored in the folder of the instance.

    `over` is the newest move that is known to be over, `paused_by` the move that stops the output now, or 0.
    """

    over: int = 0
    paused_by: int = 0
    payload: str = ""
    """What the target of that move tells this instance."""
    position: str | None = None
    """Where the output has stopped. None until the job has answered."""
    ready: str | None = None
    """What this instance tells the source of its output. None until it is ready to take over."""
    start_at: str | None = None
    """Where it starts its output. None until the source has stopped there."""
    took_over: bool = False

    def instruction(self, *, takes_over: bool) -> Document:
        """The line that tells the job which state it has to be in."""
        if self.paused_by:
            return {"type": "pause", "move": self.paused_by, "payload": self.payload}
        if self.took_over or not takes_over:
            return {"type": "start"}
        if self.start_at is None:
            return {"type": "takeOver"}
        return {"type": "apply", "position": self.start_at}


def without_old_texts(instances: Sequence[Instance]) -> tuple[Instance, ...]:
    """The instances for a Hello, which must stay below the limit of a message.

    They keep MAX_HELLO_BYTES of what they told the sources of their output, those that started last first. The moves of
    the others are over.
    """
    left, kept = MAX_HELLO_BYTES, set()
    for instance in sorted(instances, key=lambda instance: instance.started_at or 0.0, reverse=True):
        left -= len((instance.handover or "").encode())
        if left >= 0:
            kept.add(instance.id)
    return tuple(i if i.id in kept or i.handover is None else replace(i, handover="") for i in instances)


class Invalid(Exception):
    """A line of a job that breaks the protocol; the text names the fault."""


def read_answer(line: bytes | None, expected: str) -> str:
    """The text in an answer of this type. Raises Invalid. None stands for a line that is too long."""
    if line is None:
        raise Invalid(f"the line is longer than {MAX_LINE_BYTES} bytes")
    try:
        answer = json.loads(line)
    except (ValueError, RecursionError):
        raise Invalid(f"not a line of JSON: {_shown(line.decode(errors='replace'))}") from None
    if not isinstance(answer, dict):
        raise Invalid(f"expected an object with a type, got {_shown(answer)}")
    if answer.get("type") != expected:
        wanted = f'expected "{expected}"' if expected else "expected no answer now"
        raise Invalid(f"type: {wanted}, got {_shown(answer.get('type'))}")
    match expected:
        case "ready":
            return _checked_text("payload", answer.get("payload", ""))
        case "paused":
            return _checked_text("position", answer.get("position"))
        case _:
            return ""


def _checked_text(field: str, text: object) -> str:
    if not isinstance(text, str):
        raise Invalid(f"{field}: expected a text in quotes, got {_shown(text)}")
    try:
        size = len(text.encode())
    except UnicodeEncodeError:
        raise Invalid(f"{field}: half of a surrogate pair is not a character") from None
    if size > MAX_HANDOVER_BYTES:
        raise Invalid(f"{field}: at most {MAX_HANDOVER_BYTES} bytes, got {size}")
    if "\0" in text:
        raise Invalid(f"{field}: must not contain a null character")
    return text


def _shown(value: object) -> str:
    text = json.dumps(value)
    return text if len(text) <= 40 else f"{text[:40]}…"


def socket_folder(data: Path) -> Path:
    """The folder for the sockets of an agent's jobs: in its data folder, unless their paths were too long there."""
    folder = data / "sockets"
    if len(os.fsencode(folder)) + 1 + NAME_LENGTH <= SOCKET_PATH_BYTES:
        return folder
    return Path("/tmp", f"rmctl-{os.getuid()}-{_digest(os.fsencode(data))}")  # noqa: S108 (open_socket checks it)


def socket_path(data: Path, instance: str, *, in_container: bool = False) -> Path:
    """The socket of an instance, which is the same for every agent on this data folder.

    For a container it lies in a folder of its own, which is mounted: a new agent makes a new socket there.
    """
    name, folder = _digest(instance.encode()), socket_folder(data)
    return folder / name[: -len(f"/{SOCKET}")] / SOCKET if in_container else folder / name


def remove_sockets(data: Path, instances: Collection[str]) -> None:
    """Remove the sockets that an earlier agent has left, but not the folders that these instances may have mounted."""
    mounted = {socket_path(data, instance, in_container=True).parent for instance in instances}
    with suppress(FileNotFoundError):
        for path in set(socket_folder(data).iterdir()) - mounted:
            if path.is_dir():
                shutil.rmtree(path, ignore_errors=True)
            else:
                path.unlink(missing_ok=True)


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:NAME_LENGTH]


def open_folder(folder: Path) -> None:
    """Create the folder, or check that only this user can enter it. Raises OSError."""
    folder.mkdir(mode=PRIVATE_FOLDER, exist_ok=True)
    found = folder.lstat()
    if found.st_uid != os.getuid() or found.st_mode & 0o777 != PRIVATE_FOLDER:
        raise PermissionError(f"others may enter {folder}: make it a folder of this user with mode 700")


class Handover:
    """The socket of one instance, and the commands of the server that go through it.

    `in_container` is whether a container has mounted the folder of the socket.
    `report` tells the server that the instance is ready to take over, with what it tells the source.
    """

    def __init__(
        self,
        folder: Folder,
        path: Path,
        report: Callable[[str], Awaitable[None]],
        *,
        takes_over: bool = False,
        in_container: bool = False,
        answer_seconds: float = ANSWER_SECONDS,
    ) -> None:
        self._folder = folder
        self._path = path
        self._report = report
        self._takes_over = takes_over
        self._in_container = in_container
        self._folders = (path.parent, path.parent.parent) if in_container else (path.parent,)
        """That of the socket, then that of all sockets."""
        self._answer_seconds = answer_seconds
        self.progress = Progress(**(folder.handover() or {}))
        self._server: asyncio.Server | None = None
        self._connection: Connection | None = None
        self._was_connected = False
        self._fault = ""
        """Why the answer of the job to the present pause is invalid."""
        self._ended = False
        self._failure: Exception | None = None
        self._turn = anyio.Lock()
        self._changed = anyio.Event()

    async def open(self) -> bool:
        """Open the socket, unless it is open. False if that is impossible: then the job cannot hand over."""
        if self._server is None and not self._ended:
            try:
                open_folder(self._folders[-1])
                self._path.parent.mkdir(exist_ok=True)
                self._server = await asyncio.start_unix_server(self._talk, self._path)
                if self._in_container:  # its processes may have another user; others cannot enter the folder above
                    self._path.parent.chmod(0o755)
                    self._path.chmod(0o666)
            except OSError as error:
                log.warning("cannot open the socket of a job", instance=self._folder.path.name, error=str(error))
        return self._server is not None

    async def watch(self) -> None:
        """Raise the error of a failed connection handler, which runs outside of every task group."""
        while self._failure is None:
            await self._changed.wait()
        failure, self._failure = self._failure, None
        raise failure

    def close(self) -> None:
        """Remove the socket, since the instance has ended. No command waits for the job any longer."""
        self._ended = True
        self._notify()
        if self._connection is not None:
            self._connection.close()
        if self._server is not None:
            self._server.close()
            self._path.unlink(missing_ok=True)
            with suppress(OSError):  # other jobs have sockets there
                for folder in self._folders:
                    folder.rmdir()

    async def pause(self, move: int, payload: str) -> Outcome:
        """Stop the output of the source, and return its position. A job that does not answer in time goes on."""
        async with self._turn:
            if self._takes_over and not self.progress.took_over:
                return Rejected(NOT_READY, "this instance has not taken over the output yet")
            if move <= self.progress.over or move < self.progress.paused_by:
                return Rejected(MOVE_OVER, f"move {move} of this job is over")
            if move != self.progress.paused_by:
                await self._store(replace(self.progress, paused_by=move, payload=payload, position=None))
                self._fault = ""
                self._instruct()
        await self.open()
        await self._wait(lambda: self.progress.paused_by != move or self.progress.position is not None or self._fault)
        async with self._turn:
            if self.progress.paused_by != move:
                return Rejected(MOVE_OVER, f"move {move} of this job is over")
            if self.progress.position is not None:
                return Applied(position=self.progress.position)
            if self._ended:
                return Rejected(NOT_RUNNING, "the job exited before it had stopped its output")
            await self._end_move(move)
        return self._unanswered()

    async def resume(self, move: int) -> Outcome:
        """Let a source go on that this move or an earlier one has paused."""
        async with self._turn:
            await self._end_move(move)
        return Applied()

    async def apply(self, position: str) -> Outcome:
        """Let the target start its output at this position. Applied once it has confirmed that."""
        async with self._turn:
            if self.progress.ready is None:
                return Rejected(NOT_READY, "this instance has not said that it is ready to take over")
            if self.progress.start_at is None:
                await self._store(replace(self.progress, start_at=position))
                self._instruct()
        await self._wait(lambda: self.progress.took_over)
        if self.progress.took_over:
            return Applied()
        if self._ended:
            return Rejected(NOT_RUNNING, "the job exited before it had taken over")
        return Deferred("the job has not confirmed yet that it takes over", RETRY_SECONDS)

    async def _end_move(self, move: int) -> None:
        """Remember that a move is over. The job goes on even if the disk is full, which raises OSError."""
        self.progress = replace(self.progress, over=max(self.progress.over, move))
        if 0 < self.progress.paused_by <= move:
            self.progress = replace(self.progress, paused_by=0, payload="", position=None)
            self._instruct()
        await self._store(self.progress)

    def _unanswered(self) -> Rejected:
        advice = "use migrationStrategy: overlap or stopThenStart for this job"
        if not self._was_connected:
            return Rejected(
                NOT_CONNECTED, f"the job cannot hand over: it has not connected to its RM_JOB_SOCKET; {advice}"
            )
        if self._fault:
            return Rejected(INVALID_ANSWER, f"the job answered `pause` with an invalid line and goes on: {self._fault}")
        return Rejected(
            NO_ANSWER,
            f"the job has not stopped its output within {self._answer_seconds:g} s and goes on: "
            f"let it answer `pause` sooner, or {advice}",
        )

    async def _wait(self, done: Callable[[], object]) -> None:
        """Wait until `done`, until the instance has ended, or until the job has had time enough to answer."""
        with anyio.move_on_after(self._answer_seconds):
            while not done() and not self._ended:
                await self._changed.wait()

    async def _store(self, progress: Progress) -> None:
        """Write the progress before anything depends on it. Raises OSError."""
        with anyio.CancelScope(shield=True):
            await to_thread.run_sync(self._folder.set_handover, asdict(progress))
            self.progress = progress
        self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = anyio.Event()

    def _instruct(self) -> None:
        """Tell the job which state it has to be in, unless it knows or still owes an answer."""
        connection, line = self._connection, self.progress.instruction(takes_over=self._takes_over)
        if connection is not None and connection.asked is None and connection.answered != line:
            connection.asked = line
            connection.send(line)

    async def _talk(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one connection. A newer one replaces it."""
        if self._connection is not None:
            self._connection.close()
        connection = self._connection = Connection(writer)
        self._was_connected = True
        self._instruct()
        try:
            async for line in _lines(reader):
                await self._receive(connection, line)
        except OSError as error:  # once the job has connected again, it answers again
            log.warning("cannot store the answer of a job; asking it again", error=str(error))
            await anyio.sleep(RETRY_SECONDS)
        except asyncio.CancelledError:  # the agent stops; Python 3.11 would print a traceback for each connection
            return
        except Exception as error:  # noqa: BLE001 - `watch` raises it
            self._failure = error
            self._notify()
        finally:
            connection.close()
            if self._connection is connection:
                self._connection = None

    async def _receive(self, connection: Connection, line: bytes | None) -> None:
        async with self._turn:
            asked = connection.asked
            present = asked is not None and asked == self.progress.instruction(takes_over=self._takes_over)
            answer = ANSWERS[asked["type"]] if asked is not None else ""
            try:
                text = read_answer(line, answer)
            except Invalid as fault:
                log.warning("a job sent an invalid line", instance=self._folder.path.name, fault=str(fault))
                connection.refuse(str(fault))
                if present and answer == "paused":
                    self._fault = str(fault)
                    self._notify()
            else:
                if present:  # otherwise the answer is out of date
                    await self._record(answer, text)
            if asked is not None:
                connection.asked, connection.answered = None, asked
                self._instruct()

    async def _record(self, answer: str, text: str) -> None:
        """Store an answer. The first one counts, since the server may know it."""
        match answer:
            case "ready" if self.progress.ready is None:
                await self._store(replace(self.progress, ready=text))
                await self._report(text)
            case "paused" if self.progress.position is None:
                await self._store(replace(self.progress, position=text))
            case "applied":
                await self._store(replace(self.progress, took_over=True))


class Connection:
    """A connection of a job: the line that it has not answered yet, and the last one that it has answered."""

    def __init__(self, writer: asyncio.StreamWriter) -> None:
        self.asked: Document | None = None
        self.answered: Document | None = None
        self._writer = writer
        self._faults = 0

    def send(self, line: Document) -> None:
        self._writer.write(json.dumps(line).encode() + b"\n")

    def refuse(self, fault: str) -> None:
        """Answer an invalid line."""
        self._faults += 1
        if self._faults > MAX_FAULTS:
            self.close()
        else:
            self.send({"type": "error", "message": fault})

    def close(self) -> None:
        self._writer.transport.abort()


async def _lines(reader: asyncio.StreamReader) -> AsyncIterator[bytes | None]:
    """The lines of a job until it disconnects, None for one that is too long."""
    rest, too_long = b"", False
    with suppress(ConnectionError):
        while data := await reader.read(CHUNK):
            *lines, rest = (rest + data).split(b"\n")
            for line in lines:
                yield None if too_long or len(line) > MAX_LINE_BYTES else line
                too_long = False
            if len(rest) > MAX_LINE_BYTES:
                rest, too_long = b"", True
