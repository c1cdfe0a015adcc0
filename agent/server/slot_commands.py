"""Executes the commands that cover several slots, as one step per slot."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import anyio

from rmctl.agent.containers.images import ImageRequest
from rmctl.agent.errors import InvalidSpec, JobRejected
from rmctl.agent.jobs.adoption import initial_facts
from rmctl.agent.jobs.edge_drain import CLOSE_SECONDS
from rmctl.agent.jobs.slot import SlotInstance
from rmctl.agent.jobs.supervisor import RETRY_SECONDS, Supervisor
from rmctl.agent.server.outbox import Outbox
from rmctl.agent.shim.processes import STOPPED
from rmctl.agent.start_request import (
    Applied,
    CommandDeferred,
    CommandRejected,
    JobFile,
    Outcome,
    StartRequest,
    files_from_wire,
    from_wire,
)
from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.slots import batch_from_wire
from rmctl.resources.records.exits import MAX_WARNED_STOP_SECONDS, MIN_WARNED_STOP_SECONDS
from rmctl.resources.records.task_report import TaskBatch

BATCH = "batch"
"""The kind of step that is not journaled."""
MAX_CONCURRENT_STARTS = 16
"""More would only make other commands wait for a worker thread."""


class CommandStep(NamedTuple):
    """A command, or the part of one that concerns a single instance."""

    effect: str
    fingerprint: str
    kind: str
    instance: str
    run: Callable[[], Awaitable[Outcome]]


Execute = Callable[[CommandStep], Awaitable[Outcome]]


class SlotCommands:
    def __init__(self, supervisor: Supervisor, outbox: Outbox) -> None:
        self._supervisor = supervisor
        self._outbox = outbox
        self._starts = anyio.Semaphore(MAX_CONCURRENT_STARTS)

    async def start_slots(self, command: wire.Command, execute: Execute, is_connected: Callable[[], bool]) -> Outcome:
        """Start the slots that are missing, and report those that are rejected as exited."""
        template, files = command.start_slots.start, files_from_wire(command.start_slots.start.files)

        async def start(slot: wire.Slot) -> Outcome:
            run = partial(self._start, command, slot, files, is_connected)
            effect = f"{command.effect_id}/{slot.instance_id}"
            outcome = await execute(CommandStep(effect, command.fingerprint, "start", slot.instance_id, run))
            if isinstance(outcome, CommandRejected) and self._supervisor.find(slot.instance_id) is None:
                await self._report_rejection(template, slot, outcome)
            return outcome

        return await _run_all(partial(start, slot) for slot in command.start_slots.slots)

    async def _start(
        self, command: wire.Command, slot: wire.Slot, files: Sequence[JobFile], is_connected: Callable[[], bool]
    ) -> Outcome:
        template = command.start_slots.start
        try:
            request, first = _parse(template, slot)
        except JobRejected as rejection:
            return CommandRejected(rejection.code, rejection.detail)
        async with self._starts:
            if not is_connected():
                return CommandDeferred("the connection closed before the slot started", RETRY_SECONDS)
            image = image_request(request, template.container, command.effect_id)
            return await self._supervisor.start(request, template.secret_env, image, files=files, batch=first)

    async def _report_rejection(self, template: wire.Start, slot: wire.Slot, rejection: CommandRejected) -> None:
        request = StartRequest(template.job, template.job_uid, slot.instance_id, slot.instance_key, slot.attempt, ())
        facts = replace(initial_facts(request, ""), state="exited", cause="exited", reason=rejection.detail)
        progress = wire.SlotProgress(job_uid=facts.uid, instance_id=facts.id, rejection=rejection.code)
        await self._outbox.report(facts, progress)

    async def run_tasks(self, command: wire.Command, execute: Execute) -> Outcome:
        """Pass batches to slots, and stop others."""
        return await _run_all(partial(execute, self._step(command, slot)) for slot in command.run_tasks.slots)

    def _step(self, command: wire.Command, slot: wire.SlotCommand) -> CommandStep:
        if not slot.stop:
            return CommandStep("", "", BATCH, slot.instance_id, partial(self._run_batch, slot))
        stop = partial(stop_instance, self._supervisor, slot)
        return CommandStep(
            f"{command.effect_id}/{slot.instance_id}", command.fingerprint, "stop", slot.instance_id, stop
        )

    async def _run_batch(self, command: wire.SlotCommand) -> Outcome:
        slot = self._supervisor.find(command.instance_id)
        try:
            if isinstance(slot, SlotInstance):
                slot.run_batch(batch_from_wire(command.batch))
        except ValueError as error:  # stopping the slot returns its tasks to the server
            return await self._supervisor.stop(command.instance_id, f"received an invalid batch: {error}", None)
        except OSError as error:
            return CommandDeferred.after(
                error, f"the agent cannot write to its disk: {error.strerror or error}", RETRY_SECONDS
            )
        return Applied()


async def stop_instance(supervisor: Supervisor, stop: wire.Stop | wire.SlotCommand) -> Outcome:
    """Stop an instance or slot. The shim gives a warned job the time that exceeds its own grace period."""
    grace, instance = stop.grace_seconds if stop.HasField("grace_seconds") else None, supervisor.find(stop.instance_id)
    if stop.warn and instance is not None:
        grace = instance.request.stop_grace_seconds + _warned_seconds(stop, instance.request)
    drain = None
    if isinstance(stop, wire.Stop) and stop.drain_seconds > 0 and instance is not None:
        seconds = stop.drain_seconds
        if instance.request.proxy:
            await supervisor.edge.before_stop(instance, seconds, restarts=stop.restarts)
            seconds += CLOSE_SECONDS
        drain = await instance.locate_drain(seconds, stop.drain_ports)
    return await supervisor.stop(stop.instance_id, STOPPED, grace, drain)


def _warned_seconds(stop: wire.Stop | wire.SlotCommand, request: StartRequest) -> float:
    if request.warning_signal and stop.HasField("warn_seconds"):
        return max(stop.warn_seconds, MIN_WARNED_STOP_SECONDS)
    return min(request.warning_seconds, MAX_WARNED_STOP_SECONDS)


def image_request(request: StartRequest, container: wire.Container, caller: str) -> ImageRequest | None:
    """Return the image that an instance needs, if any. An image that is always pulled is pulled once per `caller`."""
    if not request.image:
        return None
    return ImageRequest(request.image, container.login, container.always_pull, caller, container.image_digest)


def _parse(template: wire.Start, slot: wire.Slot) -> tuple[StartRequest, TaskBatch | None]:
    """Return a slot's request and first batch. The template is modified, because a copy would include its files."""
    template.instance_id, template.instance_key, template.attempt = slot.instance_id, slot.instance_key, slot.attempt
    template.devices[:] = slot.devices
    gpu_index = slot.gpu_index if slot.HasField("gpu_index") else None
    request = replace(from_wire(template), slot=True, gpu_index=gpu_index)
    try:
        return request, batch_from_wire(slot.batch) if slot.HasField("batch") else None
    except ValueError as error:
        raise InvalidSpec(str(error)) from error


async def _run_all(steps: Iterable[Callable[[], Awaitable[Outcome]]]) -> Outcome:
    """Run the steps concurrently. The command is deferred if any step is, and applied otherwise."""
    deferred: list[CommandDeferred] = []

    async def run(step: Callable[[], Awaitable[Outcome]]) -> None:
        if isinstance(outcome := await step(), CommandDeferred):
            deferred.append(outcome)

    async with anyio.create_task_group() as tasks:
        for step in steps:
            tasks.start_soon(run, step)
    return min(deferred, key=lambda outcome: outcome.retry_after) if deferred else Applied()
