"""Streams one task's part of a slot's output, for `GET …/jobs/NAME/log?task=INDEX`."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from rmctl.api.http.operations.agent_log_reader import LogSource, NodeOutput, OutputReader, OutputUnavailable
from rmctl.api.http.operations.log_cursors import Cursor, Part
from rmctl.api.http.operations.tasks import get_array
from rmctl.api.http.problems import Problem
from rmctl.api.http.threads import Hub, Threads, changed_within
from rmctl.controllers.providers.agent_commands import ReadOutput
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.task_rows import TaskRow, slot_instance
from rmctl.store import resources, tasks
from rmctl.store.db.transaction import Tx


class TaskLog(NamedTuple):
    """The selected attempts of a task, oldest first, each with the output tail that the server has stored."""

    uid: str
    task: int
    attempts: Sequence[tuple[TaskRow, bytes]]


def find_task_log(tx: Tx, ref: Ref, index: int, attempt: int | str | None) -> TaskLog:
    """Select a task's attempts by number, as "previous" or "all", or else the latest. Raises a problem or NotFound."""
    job, spec = get_array(tx, ref)
    last = spec.first + spec.size - 1
    if not spec.first <= index <= last:
        raise Problem(404, "NotFound", f"{ref}: no task {index}; its indexes are {spec.first} to {last}")
    rows = _assigned(tasks.list_attempts(tx, job.uid, index))
    if attempt == "previous":
        rows = [row for row in rows if row.state != "running"]
    elif isinstance(attempt, int):
        available = ", ".join(str(row.attempt) for row in rows) or "none"
        if not (rows := [row for row in rows if row.attempt == attempt]):
            raise Problem(404, "NotFound", f"{ref}: task {index} has no attempt {attempt}; available: {available}")
    selected = rows if attempt == "all" else rows[-1:]
    return TaskLog(job.uid, index, [(row, tasks.find_output(tx, job.uid, row) or b"") for row in selected])


def find_task_slot(tx: Tx, job: Job, index: int | None) -> Instance:
    """Return the slot of a task's latest attempt, which may have exited long ago. Raises a problem."""
    if index is None:
        raise Problem(
            400, "BadRequest", f"{job.ref} is an array, so a task is required", hint="add --task N or --task all"
        )
    for row, _ in find_task_log(tx, job.ref, index, None).attempts:
        source = _source(job.uid, row)
        return Instance(job.uid, source.instance, "slot", source.node, row.attempt, "exited")
    raise Problem(409, "Conflict", f"{job.ref}: task {index} has not started")


def _assigned(rows: Sequence[TaskRow]) -> list[TaskRow]:
    return [row for row in rows if row.state != "pending"]


class TaskOutput:
    """Reads the output of tasks from their nodes."""

    def __init__(self, output: NodeOutput, threads: Threads, hub: Hub) -> None:
        self._output = output
        self._threads = threads
        self._hub = hub

    async def read(self, log: TaskLog, command: ReadOutput, gap_mark: str) -> AsyncGenerator[bytes, None]:
        """Yield the output of each attempt. If its node does not return any, fall back to the stored tail."""
        for row, stored in log.attempts:
            if len(log.attempts) > 1:
                yield _title(row)
            reader = self._reader(row, command, gap_mark)
            try:
                async for data in reader.to_end():
                    yield data
            except OutputUnavailable:
                has_fallback = stored and not reader.has_read
                outcome = "showing the last output stored on the server" if has_fallback else "its output is incomplete"
                yield f"[rmctl: {row.node} did not return the task's output; {outcome}]\n".encode()
            if not reader.has_read:
                yield stored

    async def follow(
        self, log: TaskLog, command: ReadOutput, gap_mark: str, poll_seconds: float, cursor: Cursor | None
    ) -> AsyncGenerator[Part, None]:
        """Yield the output of the selected attempts and of any later ones, until the task has completed or failed."""
        attempt = log.attempts[0][0].attempt if log.attempts else 0
        if cursor is not None:
            attempt = cursor.attempt
        if cursor is not None or not log.attempts:
            yield cursor or Cursor(log.uid)
        reader = None
        with self._hub.stream() as changed:
            while not self._hub.closed:
                changed.clear()
                rows = await self._hub.read(self._threads, lambda tx: _find_attempts(tx, log))
                if rows is None:
                    return
                for row in [row for row in _assigned(rows) if row.attempt >= attempt]:
                    if reader is None or reader.source != _source(log.uid, row):
                        reader = self._reader(row, command, gap_mark)
                        command = replace(command, since=0.0, last_lines=None, last_bytes=None)
                        if cursor is not None and (cursor.attempt, cursor.instance) == (
                            row.attempt,
                            reader.source.instance,
                        ):
                            reader.resume(cursor)
                    reader.restrict_to(row)
                    with suppress(OutputUnavailable):
                        async for part in reader.to_end_with_cursors():
                            yield part
                    if reader.is_awaiting_node:
                        break
                    attempt = row.attempt + (row.state != "running")
                else:
                    if rows and rows[-1].state in ("completed", "failed"):
                        return
                await changed_within(changed, poll_seconds)

    def _reader(self, row: TaskRow, command: ReadOutput, gap_mark: str) -> OutputReader:
        return OutputReader(self._output, _source(command.job_uid, row), replace(command, task=row), gap_mark)


def _find_attempts(tx: Tx, log: TaskLog) -> list[TaskRow] | None:
    """Return the task's attempts, or None if its job was deleted."""
    return None if resources.by_uid(tx, log.uid) is None else tasks.list_attempts(tx, log.uid, log.task)


def _source(uid: str, row: TaskRow) -> LogSource:
    return LogSource(row.node or "", slot_instance(uid, row.generation or 0, row.slot or 0), row.attempt, 0.0, 0.0, 0)


def _title(row: TaskRow) -> bytes:
    return f"[rmctl: attempt {row.attempt} on {row.node}, {row.result or 'running'}]\n".encode()
