"""Executes server commands.

Each command is journaled first and executed once, even if it is redelivered.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from weakref import WeakValueDictionary

import anyio
import structlog
from anyio import to_thread

from rmctl.agent.containers.engine import EngineError
from rmctl.agent.containers.images import ImageManager, ImageRequest
from rmctl.agent.edge.request_log import read_route
from rmctl.agent.errors import AGENT_FAULT, FINGERPRINT_MISMATCH, NOT_RUNNING, JobRejected
from rmctl.agent.firewall.keeper import Firewall
from rmctl.agent.jobs import control
from rmctl.agent.jobs.probe_trial import try_probes
from rmctl.agent.jobs.slot import SlotInstance
from rmctl.agent.jobs.supervisor import RETRY_SECONDS, Supervisor
from rmctl.agent.logs import reading as logs
from rmctl.agent.ranks import Ranks
from rmctl.agent.server.journal import Journal
from rmctl.agent.server.log_tails import LogShipper
from rmctl.agent.server.outbox import Outbox
from rmctl.agent.server.slot_commands import BATCH, CommandStep, SlotCommands, image_request, stop_instance
from rmctl.agent.server.streams import StreamDispatcher
from rmctl.agent.start_request import (
    SAFE_ID,
    Applied,
    CommandDeferred,
    CommandRejected,
    Outcome,
    directory_name,
    files_from_wire,
    from_wire,
)
from rmctl.agent.streams.exec import execute
from rmctl.agent.volumes.operations import CopyOperations
from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.translate import rank_from_wire
from rmctl.resources.records.blobs import BLOB_DIGEST
from rmctl.resources.records.effect import INVALID_SPEC, NO_PROGRAM, STOPPED_FIRST, UNSUPPORTED
from rmctl.resources.records.links import Links

log = structlog.get_logger()
RECHECK_SECONDS = 10.0
STARTS = ("start", "start_prepared")
HANDOVERS = ("pause", "apply", "resume")


class CommandExecutor:
    """Executes commands, serializing those for the same instance in arrival order."""

    def __init__(
        self,
        journal: Journal,
        supervisor: Supervisor,
        tails: LogShipper,
        images: ImageManager,
        outbox: Outbox,
        ranks: Ranks | None = None,
    ) -> None:
        self.ranks = ranks
        self._slots = SlotCommands(supervisor, outbox)
        self.copies = CopyOperations(supervisor, images)
        self.firewall = Firewall(supervisor, images, self.copies.helpers)
        supervisor.firewall = self.firewall
        self.streams = StreamDispatcher(supervisor, self.copies)
        self._journal = journal
        self._supervisor = supervisor
        self._tails = tails
        self._images = images
        self._locks: WeakValueDictionary[str, anyio.Lock] = WeakValueDictionary()
        self._in_flight = 0
        self._idle = anyio.Event()
        self._idle.set()

    async def wait_until_idle(self) -> None:
        """Wait until no command is running, so that the next Hello reports an accurate list of instances."""
        while self._in_flight:
            await self._idle.wait()

    async def execute(  # noqa: C901 - one case per command
        self, command: wire.Command, is_connected: Callable[[], bool] = lambda: True
    ) -> wire.Result:
        """Execute a command after all earlier commands for the same instance have finished.

        Exec and Handover are not serialized, because they wait for the job and must not delay a stop. Handovers are
        numbered, so their order does not matter. Pull, Check, TryProbes, ReadOutput, copy and stream commands are not
        journaled.

        `is_connected` returns True if the command's stream is still open. Once it has closed, no instance is started,
        because a newer Hello may already have reported the instance as missing.
        """
        if command.WhichOneof("action") == "exec":
            return await self._exec(command)
        if command.WhichOneof("action") == "open_stream":
            return _result(command.effect_id, self.streams.open(command.open_stream))
        if command.WhichOneof("action") == "close_stream":
            return _result(command.effect_id, self.streams.close(command.close_stream.ticket))
        if command.WhichOneof("action") == "copy":
            return _result(command.effect_id, await self.copies.execute(command.effect_id, command.copy))
        if command.WhichOneof("action") == "set_rank" and self.ranks is not None:
            return _result(command.effect_id, await self._set_rank(self.ranks, command.set_rank))
        if command.WhichOneof("action") == "set_links":
            links = Links.from_document(json.loads(command.set_links))
            return _result(command.effect_id, await self.firewall.set_links(links))
        if command.WhichOneof("action") == "handover":
            return _result(command.effect_id, await self._hand_over(command.handover))
        if command.WhichOneof("action") == "pull":
            result = _result(command.effect_id, await self._pull(command))
            result.image_digests.extend(self._images.list_digests(command.pull.image) if command.pull.image else ())
            return result
        if command.WhichOneof("action") == "check":
            return _result(command.effect_id, await self._check(command.check))
        if command.WhichOneof("action") == "try_probes":
            instance = self._supervisor.find(command.try_probes.instance_id)
            return _result(command.effect_id, await try_probes(instance, command.try_probes))
        if command.WhichOneof("action") == "read_output":
            return await to_thread.run_sync(self._read_output, command)
        if not self._in_flight:
            self._idle = anyio.Event()
        self._in_flight += 1
        execute_step = partial(self._execute_step, is_connected=is_connected)
        try:
            match kind := command.WhichOneof("action") or "":
                case "start_slots":
                    outcome = await self._slots.start_slots(command, execute_step, is_connected)
                case "run_tasks":
                    outcome = await self._slots.run_tasks(command, execute_step)
                case _:
                    run = partial(self._dispatch, command)
                    outcome = await execute_step(
                        CommandStep(command.effect_id, command.fingerprint, kind, _subject(command), run)
                    )
        finally:
            self._in_flight -= 1
            if not self._in_flight:
                self._idle.set()
        return _result(command.effect_id, outcome)

    async def recover(self, command: wire.Command, problem: str) -> wire.Result:
        """Recover from a failure in `execute`: re-adopt its instances, and have the server resend the command."""
        for instance in [slot.instance_id for slot in command.start_slots.slots] or [_subject(command)]:
            async with self._lock(instance):
                await self._supervisor.readopt(instance, problem)
        unrepeatable = command.WhichOneof("action") in ("exec", "read_output")
        return _result(
            command.effect_id,
            CommandRejected(AGENT_FAULT, problem) if unrepeatable else CommandDeferred(problem, RETRY_SECONDS),
        )

    async def complete_slot_starts(self) -> None:
        """Record the results that a crash left out. Otherwise a resend could restart a slot that has since ended."""
        for instance in self._supervisor.instances():
            effect = self._journal.start_of(instance.facts.id)
            if instance.request.slot and (entry := self._journal.find(effect)) is not None and entry.result is None:
                with suppress(OSError):
                    await self._journal.record_result(effect, Applied(instance.facts.pid or 0))

    def _lock(self, instance: str) -> anyio.Lock:
        return self._locks.setdefault(instance, anyio.Lock(fast_acquire=True))

    async def _execute_step(self, step: CommandStep, is_connected: Callable[[], bool]) -> Outcome:
        async with self._lock(step.instance):
            return await (step.run() if step.kind == BATCH else self._execute_once(step, is_connected))

    async def _execute_once(self, step: CommandStep, is_connected: Callable[[], bool]) -> Outcome:
        entry = self._journal.find(step.effect)
        if entry is not None and entry.fingerprint != step.fingerprint:
            return CommandRejected(FINGERPRINT_MISMATCH, "this effect was already requested with different content")
        if entry is not None and entry.result is not None:
            return entry.result
        never_started = entry is None or self._supervisor.find(step.instance) is None
        if step.kind in STARTS and never_started and self._journal.was_stopped(step.instance):
            return CommandRejected(STOPPED_FIRST, "this instance was already stopped")
        try:
            if entry is None:
                await self._journal.record_command(step.effect, step.kind, step.fingerprint, step.instance)
        except OSError as error:
            if step.kind == "stop":  # the job may be filling the disk, and a stop is safe to repeat without the journal
                await step.run()
            return _journal_write_failed(self._journal, error)
        if step.kind in STARTS and not is_connected():
            return CommandDeferred("the connection closed before the instance started", RETRY_SECONDS)
        outcome = await step.run()
        if not isinstance(outcome, CommandDeferred):
            try:
                await self._journal.record_result(step.effect, outcome)
            except OSError as error:
                return _journal_write_failed(self._journal, error)
        return outcome

    async def _dispatch(self, command: wire.Command) -> Outcome:
        match command.WhichOneof("action"):
            case "start":
                return await self._start(command.start)
            case "start_prepared":
                return await self._supervisor.start_prepared(command.start_prepared.instance_id)
            case "stop":
                return await stop_instance(self._supervisor, command.stop)
            case "set_time_limit":
                limit = command.set_time_limit
                return await control.set_time_limit(self._supervisor.find(limit.instance_id), limit.seconds)
            case "signal":
                return await self._signal(command.signal)
            case "write_files":
                message = command.write_files
                return await self._supervisor.reload(
                    message.instance_id, files_from_wire(message.files), message.signal, message.revision
                )
            case "read_log":
                instance = self._supervisor.find(command.read_log.instance_id)
                if instance is not None:
                    await self._tails.ship(instance)
                return Applied()
            case "forget":
                folder = command.forget.folder
                return await self._supervisor.forget(folder.project, folder.job, folder.job_uid)
            case other:
                return _unsupported(other or "(unknown type)")

    async def _set_rank(self, ranks: Ranks, rank: wire.Rank) -> Outcome:
        if not rank.HasField("close_seconds"):
            return await ranks.grant(rank_from_wire(rank))
        await self._supervisor.edge.before_move(rank.ip, rank.close_seconds)
        return Applied()

    async def _pull(self, command: wire.Command) -> Outcome:
        pull = command.pull
        if not all(BLOB_DIGEST.fullmatch(file.blob) for file in pull.files):
            return CommandRejected(INVALID_SPEC, "files: expected a digest such as sha256:… in each file")
        if (download := await self._supervisor.blobs.ensure(pull.project, files_from_wire(pull.files))) is not None:
            return download
        if pull.files and not pull.image:
            return Applied()
        if not isinstance(outcome := self._images.pull(_image_request(command)), Applied):
            return outcome
        await self._images.refresh()  # an update stops the old instance on this answer
        return self._images.pull(_image_request(command))

    async def _check(self, start: wire.Start) -> Outcome:
        try:
            request = from_wire(start)
        except JobRejected as rejection:
            return CommandRejected(rejection.code, rejection.detail)
        problem = await self._supervisor.check_program(request, start.secret_env, files_from_wire(start.files))
        return CommandDeferred(problem, RECHECK_SECONDS, NO_PROGRAM) if problem else Applied()

    async def _exec(self, command: wire.Command) -> wire.Result:
        instance = self._supervisor.find(command.exec.instance_id)
        if instance is None or not instance.facts.alive or not command.exec.argv:
            return _result(command.effect_id, CommandRejected(UNSUPPORTED, "this instance is not running on this node"))
        result = _result(command.effect_id, Applied())
        result.executed.CopyFrom(await execute(instance, command.exec))
        return result

    def _read_output(self, command: wire.Command) -> wire.Result:
        """Return a chunk of one instance's output, or list the instances that have output on this node."""
        query = command.read_output
        directory = directory_name(query.folder.project or "default", query.folder.job)
        if not SAFE_ID.fullmatch(directory):
            return _result(command.effect_id, CommandRejected(UNSUPPORTED, "folder: invalid job name"))
        files = [
            file for file in logs.list_files(self._supervisor.logs / directory) if file.uid == query.folder.job_uid
        ]
        result = _result(command.effect_id, Applied())
        if not query.instance_id:
            result.output.instances.extend(map(_instance_output, logs.by_instance(files)))
            return result
        instance_files = [file for file in files if file.instance == query.instance_id]
        tail_options = {name: getattr(query, name) for name in ("last_lines", "last_bytes") if query.HasField(name)}
        if query.HasField("task"):
            tail_options["span"] = self._find_span(query.instance_id, query.task)
        try:
            if query.route_uid:
                last_lines = tail_options.get("last_lines")
                chunk = read_route(instance_files, query.route_uid, query.position, query.since, last_lines)
            else:
                start = {"position": query.position, "since": query.since, **tail_options}
                chunk = logs.read(instance_files, timestamps=query.timestamps, **start)
        except ValueError:
            return _result(
                command.effect_id, CommandRejected(UNSUPPORTED, f"position: invalid value {query.position!r}")
            )
        result.output.MergeFrom(
            wire.Output(data=chunk.data, position=chunk.position, at_end=chunk.at_end, removed=chunk.removed)
        )
        return result

    def _find_span(self, instance_id: str, task: wire.TaskLog) -> logs.Span:
        """Call this after listing the files, so that an open-ended span cannot include a later task's output."""
        if task.HasField("begin"):
            return task.begin, task.end if task.HasField("end") else None
        slot = self._supervisor.find(instance_id)
        return slot.find_log_span(task.index, task.attempt) if isinstance(slot, SlotInstance) else (0, 0)

    async def _hand_over(self, message: wire.Handover) -> Outcome:
        """Pause or resume a move's source, or start its target. Repeated calls return the same result."""
        instance = self._supervisor.find(message.instance_id)
        if message.message not in HANDOVERS:
            return _unsupported(f"handover {message.message}".strip())
        if instance is None or not instance.facts.alive or instance.facts.state == "prepared":
            is_resume = message.message == "resume"
            return Applied() if is_resume else CommandRejected(NOT_RUNNING, "this instance is not running on this node")
        try:
            match message.message:
                case "pause":
                    return await instance.handover.pause(message.move, message.payload)
                case "apply":
                    return await instance.handover.apply(message.payload)
                case _:
                    return await instance.handover.resume(message.move)
        except OSError as error:
            log.warning("cannot store a handover", instance=message.instance_id, error=str(error))
            return CommandDeferred(f"the agent cannot write to its disk: {error.strerror or error}", RETRY_SECONDS)

    async def _start(self, start: wire.Start) -> Outcome:
        try:
            request = from_wire(start)
        except JobRejected as rejection:
            return CommandRejected(rejection.code, rejection.detail)
        image = image_request(request, start.container, request.instance)
        files = files_from_wire(start.files)
        return await self._supervisor.start(request, start.secret_env, image, files=files, prepare=start.defer_start)

    async def _signal(self, message: wire.Signal) -> Outcome:
        instance = self._supervisor.find(message.instance_id)
        if instance is None or not instance.facts.alive or not 1 <= message.signal <= 64:
            return CommandRejected(UNSUPPORTED, "the instance is not running on this node, or the signal is invalid")
        if instance.request.slot:
            return await control.signal_task(
                instance, message.signal, message.task if message.HasField("task") else None
            )
        try:
            await instance.signal(message.signal)
        except EngineError as error:
            return CommandDeferred(str(error), RETRY_SECONDS)
        return Applied()


def _journal_write_failed(journal: Journal, error: OSError) -> CommandDeferred:
    log.warning("cannot write the journal", error=str(error))
    return CommandDeferred.after(error, f"the agent cannot write to its journal {journal.path}", RETRY_SECONDS)


def _image_request(command: wire.Command) -> ImageRequest:
    return ImageRequest(command.pull.image, command.pull.login, command.pull.always, command.effect_id)


def _unsupported(command: str) -> CommandRejected:
    return CommandRejected(UNSUPPORTED, f"this agent does not support the command {command}: upgrade it")


def _subject(command: wire.Command) -> str:
    """Return the ID of the instance that a command targets, or the effect ID if it targets none."""
    action = command.WhichOneof("action")
    instance = getattr(getattr(command, action), "instance_id", "") if action else ""
    return instance if SAFE_ID.fullmatch(instance) else command.effect_id


def _instance_output(instance_log: logs.InstanceLog) -> wire.InstanceOutput:
    return wire.InstanceOutput(
        instance_id=instance_log.instance,
        attempt=instance_log.attempt,
        began=instance_log.began,
        changed=instance_log.changed,
        bytes=instance_log.bytes,
    )


def _result(effect: str, outcome: Outcome) -> wire.Result:
    match outcome:
        case Applied(pid, detail, position):
            return wire.Result(effect_id=effect, outcome=wire.Result.APPLIED, pid=pid, detail=detail, position=position)
        case CommandRejected(code, detail):
            return wire.Result(effect_id=effect, outcome=wire.Result.REJECTED, code=code, detail=detail)
        case CommandDeferred(detail, retry_after, code):
            return wire.Result(
                effect_id=effect,
                outcome=wire.Result.DEFERRED,
                code=code,
                detail=detail,
                retry_after_seconds=retry_after,
            )
