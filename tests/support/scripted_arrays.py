"""Starts slots through a scripted server, and reads their results."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from anyio import to_thread

from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.slots import batch_to_wire, progress_from_wire
from rmctl.resources.records.task_report import Task, TaskBatch
from tests.support.scripted_server import ScriptedServer
from tests.support.waiting import until


def a_batch(number: int, indexes: Iterable[int], **fields: Any) -> TaskBatch:
    return TaskBatch(number, tuple(Task(index, 1) for index in indexes), **fields)


def outcomes(progress: wire.SlotProgress) -> list[tuple[int, str]]:
    def outcome(result: Any) -> str:
        if result.returned:
            return "returned"
        return f"exit {result.code}" if result.cause == "exited" else result.cause

    return [(result.index, outcome(result)) for result in progress_from_wire(progress, now=float("inf")).results]


@dataclass
class Array:
    """One job, whose slots are numbered from 0."""

    server: ScriptedServer
    start: wire.Start

    @classmethod
    def of(cls, server: ScriptedServer, script: str = "", **fields: Any) -> Array:
        uid = f"a{uuid.uuid4().hex[:10]}"
        fields = {"command": ["sh", "-c", script], "stop_grace_seconds": 5} | fields
        return cls(server, wire.Start(job=f"{uid}.primary.sweep", job_uid=uid, **fields))

    def id(self, slot: int = 0) -> str:
        return f"{self.start.job_uid}.1.{slot}"

    @property
    def directory(self) -> Path:
        return self.server.data / "jobs" / self.start.job

    @property
    def started(self) -> list[int]:
        return [int(line) for line in (self.directory / "started").read_text().split()]

    async def start_slots(self, *batches: TaskBatch, first: int = 0) -> wire.Result:
        slots = [
            wire.Slot(instance_id=self.id(slot), instance_key="slot", attempt=slot, batch=batch_to_wire(batch))
            for slot, batch in enumerate(batches, first)
        ]
        return await self.server.send(
            f"start-{self.id(first)}", start_slots=wire.StartSlots(start=self.start, slots=slots)
        )

    async def start_plain(self) -> None:
        """Start the job as an ordinary instance, which has the ID of slot 0."""
        self.start.instance_id, self.start.instance_key = self.id(), "primary"
        assert (await self.server.send(start=self.start)).outcome == wire.Result.APPLIED

    async def sample(self, matches: Callable[[wire.InstanceUsage], object]) -> wire.InstanceUsage:
        """Wait for a usage sample of slot 0 that matches."""

        def find(heartbeat: wire.Heartbeat) -> list[wire.InstanceUsage]:
            return [usage for usage in heartbeat.usage.instances if usage.instance_id == self.id() and matches(usage)]

        return find(await self.server.message("heartbeat", find))[0]

    async def command(self, slot: int = 0, **fields: Any) -> None:
        message = wire.RunTasks(slots=[wire.SlotCommand(instance_id=self.id(slot), **fields)])
        assert (await self.server.send(run_tasks=message)).outcome == wire.Result.APPLIED

    async def run(self, batch: TaskBatch, slot: int = 0) -> None:
        await self.command(slot, batch=batch_to_wire(batch))

    async def progress(self, batch: int, results: int, slot: int = 0) -> wire.SlotProgress:
        wanted = self.id(slot), batch, results
        return await self.server.message(
            "progress", lambda got: (got.instance_id, got.batch, len(got.results)) == wanted
        )

    async def exit(self, slot: int = 0) -> wire.Instance:
        return await self.server.exit_of(self.id(slot))

    async def blocked_pid(self) -> int:
        path = self.directory / "pid"
        return int(await to_thread.run_sync(until, lambda: path.exists() and path.read_text().strip()))

    async def output(
        self, index: int, result: wire.TaskResult | None = None, slot: int = 0, **query: Any
    ) -> wire.Output:
        span = {} if result is None else {"begin": result.log_begin, "end": result.log_end}
        folder = wire.JobFolder(job=self.start.job, job_uid=self.start.job_uid)
        task = wire.TaskLog(index=index, attempt=1, **span)
        message = wire.ReadOutput(folder=folder, instance_id=self.id(slot), task=task, **query)
        return (await self.server.send(read_output=message)).output
