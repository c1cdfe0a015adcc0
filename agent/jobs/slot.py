"""The agent's side of a slot: passes batches to its shim, and reports the results that the shim records."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import anyio
from anyio import to_thread
from anyio.abc import TaskGroup

from rmctl.agent.errors import InvalidSpec
from rmctl.agent.files.directories import InstanceDirectory
from rmctl.agent.jobs.environment import CUDA_ORDER, NodeGpus, cuda_selection, gpus_of, resolve_task, selection_notice
from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.logs import reading as logs
from rmctl.agent.shim.files import PRIVATE_FILE, replace_json
from rmctl.agent.shim.processes import SHIM_LOST, boot_id
from rmctl.agent.shim.task_record import BATCH_FILE, DOORBELL_FILE, BatchRecord, open_doorbell, read_peaks, read_record
from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.slots import progress_to_wire
from rmctl.resources.canonical_json import Document
from rmctl.resources.records.exits import CAUSES
from rmctl.resources.records.gpu_variables import CUDA_DEVICES
from rmctl.resources.records.task_report import MAX_OUTPUT_BYTES, SlotProgress, Task, TaskBatch, TaskResult

Send = Callable[[wire.Up], None]
"""Queues a slot's progress or task outputs for the server."""


class SlotInstance(JobInstance):
    """An instance that runs tasks. `log_directory` holds the logs of all of the job's slots."""

    def __init__(
        self, *arguments: Any, log_directory: Path, send: Send, list_gpus: Callable[[], NodeGpus], **options: Any
    ) -> None:
        super().__init__(*arguments, **options)
        self._log_directory = log_directory
        self._send = send
        self._list_gpus = list_gpus
        self._delivered = 0
        self._outputs: wire.TaskOutputs | None = None

    @property
    def task_directories(self) -> Path:
        """The parent of each task's own directory. All versions of the files share it, so a retry finds its work."""
        return (self.target.directory.parent if self.request.files_version else self.target.directory) / ".tasks"

    def create_files(self, first: TaskBatch | None) -> None:
        """Prepare the instance directory for the shim. Raises OSError."""
        with suppress(FileExistsError):
            os.mkfifo(self.directory.path / DOORBELL_FILE, PRIVATE_FILE)
        if first is not None:
            self._write_batch(first)

    def run_batch(self, batch: TaskBatch) -> None:
        """Pass a batch to the shim, which ignores it if it is not new. Raises OSError."""
        if self.facts.state == "running" and batch.number > self._delivered:
            self._write_batch(batch)
            self.signal_shim(signal.SIGUSR1)

    def _write_batch(self, batch: TaskBatch) -> None:
        document = {
            "number": batch.number,
            "last": batch.last,
            "send_outputs": batch.send_outputs,
            "tasks": [self._task_document(task) for task in batch.tasks],
            "task_directories": str(self.task_directories),
        }
        replace_json(self.directory.path / BATCH_FILE, document, sync="none")
        self._delivered = batch.number

    def _task_document(self, task: Task) -> Document:
        """Return a task as its shim expects it. One that cannot be resolved fails like one whose program is missing."""
        request = self.request
        document: Document = {"index": task.index, "attempt": task.attempt}
        try:
            command, env, provided = resolve_task(request, task, self.target.address)
        except InvalidSpec as error:
            return document | {"problem": error.detail}
        if CUDA_DEVICES in env and gpus_of(request.devices):
            order = self.target.env.get(CUDA_ORDER)
            provided[CUDA_DEVICES] = cuda_selection(request, env[CUDA_DEVICES], order, self._list_gpus())
            document["notice"] = selection_notice(request, env[CUDA_DEVICES])
        return document | {"command": command, "env": env, "provided": provided}

    async def _start_watchers(self, tasks: TaskGroup) -> None:
        tasks.start_soon(self._watch_progress)

    async def _watch_progress(self) -> None:
        """Report whenever the shim rings. The first report covers a ring that a previous agent has consumed."""
        try:
            doorbell = open_doorbell(self.directory.path)
        except FileNotFoundError:  # the data directory has been removed
            return
        try:
            while True:
                progress, send_outputs = self._read_progress()
                if progress.results:
                    await self._send_outputs(progress, wanted=send_outputs)
                    self._send(wire.Up(progress=progress_to_wire(progress)))
                await anyio.wait_readable(doorbell)
                with suppress(BlockingIOError):
                    os.read(doorbell, 65536)
        finally:
            os.close(doorbell)

    async def report_exit(self) -> wire.SlotProgress:
        """Send the output of the failed tasks, and return the final progress."""
        progress, send_outputs = self._read_progress()
        await self._send_outputs(progress, wanted=send_outputs)
        return progress_to_wire(progress)

    def report_in_hello(self) -> wire.SlotProgress:
        """Return the progress, and resend any outputs, which may have been lost with the previous connection."""
        if self._outputs is not None:
            self._send(wire.Up(task_outputs=self._outputs))
        return progress_to_wire(self._read_progress()[0])

    def _read_progress(self) -> tuple[SlotProgress, bool]:
        """Return the progress, and whether the server wants the output of failed tasks."""
        uid, slot = self.request.job_uid, self.request.instance
        try:
            record = read_record(self.directory.path)
        except OSError:
            return SlotProgress(uid, slot, uncertain=not self.facts.alive), False
        peaks = read_peaks(self.directory.path)
        results = [
            TaskResult(
                *task,
                code=end.code,
                signal=end.signal,
                cause=CAUSES.get(end.cause, "exited"),
                reason=end.reason,
                started_at=start.at,
                ran_seconds=end.ran_seconds,
                log_begin=start.log_begin,
                log_end=end.log_end,
                peak_memory_bytes=peaks.get((task[0], task[1]), 0),
            )
            for task, start, end in zip(record.tasks, record.starts, record.exits, strict=False)
        ]
        uncertain = not (self.facts.alive or record.closed or _ran_since_boot(self.directory))
        is_final = not (self.facts.alive or uncertain)
        if is_final and len(record.starts) > len(record.exits):
            results.append(self._interrupted_result(record))
        if is_final or record.returned:
            results += [TaskResult(*task, returned=True) for task in record.tasks[len(record.starts) :]]
        return SlotProgress(uid, slot, record.number, tuple(results), uncertain), record.send_outputs

    def _interrupted_result(self, record: BatchRecord) -> TaskResult:
        """Return the result of the task that was running when the shim died."""
        start, files, cause = record.starts[-1], self._list_log_files(), self.facts.cause
        return TaskResult(
            *record.tasks[len(record.exits)],
            signal=self.facts.signal,
            cause="shimLost" if cause is None or cause == "exited" else cause,
            reason=self.facts.reason or SHIM_LOST,
            started_at=start.at,
            ran_seconds=max(0.0, self.facts.at - start.at),
            log_begin=start.log_begin,
            log_end=max(start.log_begin, files[-1].before + files[-1].bytes if files else 0),
        )

    async def _send_outputs(self, progress: SlotProgress, *, wanted: bool) -> None:
        failed = [result for result in progress.results if result.log_end > result.log_begin and not result.completed]
        self._outputs = await to_thread.run_sync(self._read_outputs, failed) if wanted and failed else None
        if self._outputs is not None:
            self._send(wire.Up(task_outputs=self._outputs))

    def _read_outputs(self, failed: list[TaskResult]) -> wire.TaskOutputs:
        files, message = self._list_log_files(), wire.TaskOutputs(job_uid=self.facts.uid, instance_id=self.facts.id)
        for result in failed:
            with suppress(OSError):
                data = logs.read(files, last_bytes=MAX_OUTPUT_BYTES, span=(result.log_begin, result.log_end)).data
                truncated = len(data) < result.log_end - result.log_begin
                message.outputs.add(index=result.index, attempt=result.attempt, data=data, truncated=truncated)
        return message

    def _list_log_files(self) -> list[logs.LogFile]:
        return [file for file in logs.list_files(self._log_directory) if file.instance == self.facts.id]

    def find_log_span(self, index: int, attempt: int) -> logs.Span:
        """Return where the output of a task of the latest batch is. The span is empty if the task has not started."""
        with suppress(OSError):
            record = read_record(self.directory.path)
            for position, start in enumerate(record.starts):
                if tuple(record.tasks[position]) == (index, attempt):
                    return start.log_begin, record.exits[position].log_end if position < len(record.exits) else None
        return 0, 0


def _ran_since_boot(directory: InstanceDirectory) -> bool:
    shim = directory.shim()
    return shim is not None and shim.boot_id == boot_id()
