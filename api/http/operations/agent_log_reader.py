"""Streams a job's output from its nodes in chunks, or from the server's copy if a node is gone."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace

from rmctl.api.http.operations import saved_results
from rmctl.api.http.operations.log_cursors import Cursor, Part
from rmctl.api.http.services import Services
from rmctl.api.http.threads import Threads
from rmctl.controllers.providers.agent_commands import ReadOutput
from rmctl.resources.canonical_json import Document
from rmctl.resources.records.effect import Applied
from rmctl.resources.records.task_rows import TaskRow
from rmctl.store.errors import Failed

MAX_CONCURRENT_READS = 16
READ_TIMEOUT_SECONDS = 10.0
RECONNECT_READS = 60
"""How often a resumed reader tries its node, which may still be reconnecting to a restarted server."""


@dataclass(frozen=True)
class LogSource:
    """The output of one instance on one node. Times are in Unix seconds."""

    node: str
    instance: str
    attempt: int
    began: float
    changed: float
    bytes: int
    is_saved: bool = False
    """Whether the server's copy is read, which does not have the times of lines."""


class OutputUnavailable(Exception):
    """A node failed to return the requested output."""


def gap(count: int, mark: str, *, line_open: bool) -> bytes:
    """Return the marker for a gap of `count` bytes (0 if unknown).

    This is the client's `mark` followed by the count, or a human-readable notice if the client did not choose a mark.
    """
    if mark:
        return f"{mark} {count}\n".encode()
    line = b"[rmctl: %d bytes of output skipped: no longer retained on the node]\n" % count
    return b"\n" + line if line_open else line


class NodeOutput:
    """Requests job output from agents."""

    def __init__(self, services: Services, threads: Threads) -> None:
        self._services = services
        self._threads = threads
        self._executor = ThreadPoolExecutor(MAX_CONCURRENT_READS, "http-output")

    async def find(self, job: ReadOutput, nodes: Sequence[str]) -> tuple[list[LogSource], list[str]]:
        """Return the instances with output on these nodes, oldest first, and the nodes that did not respond."""
        responses = await asyncio.gather(*(self.read(node, job) for node in nodes), return_exceptions=True)
        sources, missing = [], []
        for node, response in zip(nodes, responses, strict=True):
            if isinstance(response, OutputUnavailable):
                missing.append(node)
            elif isinstance(response, BaseException):
                raise response
            else:
                sources += [
                    replace(LogSource(node, *fields), is_saved="isSaved" in response)
                    for fields in response["instances"]
                ]
        return sorted(sources, key=lambda source: source.began), missing

    async def read(self, node: str, command: ReadOutput) -> Document:
        """Send one ReadOutput command and return the result. Raises OutputUnavailable."""
        if (run := self._services.execute) is not None:
            request = replace(command, effect=f"output:{self._services.token()}")
            loop = asyncio.get_running_loop()
            response = await loop.run_in_executor(self._executor, run, node, request, READ_TIMEOUT_SECONDS)
            if isinstance(response, Applied) and "atEnd" in response.detail:
                return dict(response.detail)
        with suppress(Failed):  # a stream that follows the output must outlast an outage of the database
            if (saved := await self._threads.read(lambda tx: saved_results.read_output(tx, node, command))) is not None:
                return saved
        raise OutputUnavailable(node)


class OutputReader:
    """Reads one instance's output in chunks, including output that is written later.

    Output that was discarded before it could be read is replaced by a notice, or by the client's `gap_mark`.
    """

    def __init__(self, output: NodeOutput, source: LogSource, command: ReadOutput, gap_mark: str = "") -> None:
        self.source = source
        self.has_read = False
        """True once the node has returned any output."""
        self._output = output
        self._gap_mark = gap_mark
        self._line_open = False
        self._command = replace(command, instance=source.instance)
        self._cursor: Cursor | None = None
        self._reconnect_reads = 0

    @property
    def since(self) -> float:
        return self._command.since

    @property
    def is_awaiting_node(self) -> bool:
        """True while it is too early to give up the output after a cursor, although the node has not responded."""
        return self._reconnect_reads > 0

    def resume(self, cursor: Cursor) -> None:
        self._command = replace(self._command, position=cursor.position)
        self._line_open, self._reconnect_reads = cursor.is_line_open, RECONNECT_READS

    def end_line(self) -> bytes:
        """Return the newline that the output so far lacks, if any, so that other text can follow it."""
        was_open, self._line_open = self._line_open, False
        return b"\n" if was_open else b""

    def restrict_to(self, task: TaskRow) -> None:
        """Update the task whose part of a slot's output is read. Its range is known only once it has ended."""
        self._command = replace(self._command, task=task)

    async def to_end(self) -> AsyncGenerator[bytes, None]:
        """Yield chunks up to the current end of the output. The next call resumes there. Raises OutputUnavailable."""
        async for part in self.to_end_with_cursors():
            if isinstance(part, bytes):
                yield part

    async def to_end_with_cursors(self) -> AsyncGenerator[Part, None]:
        source = self.source
        while True:
            self._reconnect_reads -= 1
            response = await self._output.read(source.node, self._command)
            self._reconnect_reads = 0
            self._command = replace(self._command, position=response["position"])
            if response["removed"]:
                yield gap(response["removed"], self._gap_mark, line_open=self._line_open)
            if response["data"]:
                self.has_read, self._line_open = True, not response["data"].endswith(b"\n")
                yield response["data"]
            place = (source.instance, source.node, source.attempt, source.began, response["position"])
            cursor = Cursor(self._command.job_uid, *place, self._line_open)
            if cursor != self._cursor:
                self._cursor = cursor
                yield cursor
            if response["atEnd"]:
                return
