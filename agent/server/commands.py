"""Executes commands of the server, each recorded first and executed once, even if it is sent again."""

from __future__ import annotations

from collections.abc import Callable
from weakref import WeakValueDictionary

import anyio
import structlog
from anyio import to_thread

from rmctl.agent.containers.engine import EngineError
from rmctl.agent.containers.images import ImageAsk, Images
from rmctl.agent.errors import AGENT_FAULT, NOT_RUNNING, OTHER_FINGERPRINT, Refusal
from rmctl.agent.jobs import logs
from rmctl.agent.jobs.exec import execute
from rmctl.agent.jobs.supervisor import RETRY_SECONDS, Supervisor
from rmctl.agent.order import SAFE_ID, Applied, Deferred, Outcome, Rejected, files_from_wire, folder_name, from_wire
from rmctl.agent.server.journal import Journal
from rmctl.agent.server.log_tails import Tails
from rmctl.agent.shim.processes import STOPPED
from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.records.effect import STOPPED_FIRST, UNSUPPORTED

log = structlog.get_logger()
STARTS = ("start", "start_prepared")
HANDOVERS = ("pause", "apply", "resume")


class Commands:
    """Executes the commands of a session, those about one instance in the order in which they arrived."""

    def __init__(self, journal: Journal, supervisor: Supervisor, tails: Tails, images: Images) -> None:
        self._journal = journal
        self._supervisor = supervisor
        self._tails = tails
        self._images = images
        self._turns: WeakValueDictionary[str, anyio.Lock] = WeakValueDictionary()
        self._open = 0
        self._idle = anyio.Event()
        self._idle.set()

    async def wait_until_idle(self) -> None:
        """Wait until no command is running, so that a Hello lists all instances as they are."""
        while self._open:
            await self._idle.wait()

    async def execute(self, command: wire.Command, is_connected: Callable[[], bool] = lambda: True) -> wire.Result:
        """Execute a command after the earlier ones about its instance, except for an Exec and a Handover.

        These wait for the job, and a stop must not wait for them. Handovers have numbers, so that their order is free.
        A Pull and a ReadOutput need no record: repeating them does nothing.

        `is_connected` tells whether the stream of the command is still open. Otherwise nothing is started, since a
        newer Hello may already have reported the instance as missing.
        """
        if command.WhichOneof("action") == "exec":
            return await self._exec(command)
        if command.WhichOneof("action") == "handover":
            return _result(command.effect_id, await self._hand_over(command.handover))
        if command.WhichOneof("action") == "pull":
            return _result(command.effect_id, self._images.pull(_image_of(command)))
        if command.WhichOneof("action") == "read_output":
            return await to_thread.run_sync(self._read_output, command)
        if not self._open:
            self._idle = anyio.Event()
        self._open += 1
        try:
            turn = self._turns.setdefault(_subject(command), anyio.Lock())
            async with turn:
                outcome = await self._execute_once(command, is_connected)
        finally:
            self._open -= 1
            if not self._open:
                self._idle.set()
        return _result(command.effect_id, outcome)

    async def recover(self, command: wire.Command, problem: str) -> wire.Result:
        """After `execute` has failed: re-adopt the command's instance, and have the server send the command again."""
        async with self._turns.setdefault(_subject(command), anyio.Lock()):
            await self._supervisor.readopt(_subject(command), problem)
        unrepeatable = command.WhichOneof("action") in ("exec", "read_output")
        return _result(
            command.effect_id, Rejected(AGENT_FAULT, problem) if unrepeatable else Deferred(problem, RETRY_SECONDS)
        )

    async def _execute_once(self, command: wire.Command, is_connected: Callable[[], bool]) -> Outcome:
        known = self._journal.find(command.effect_id)
        if known is not None and known.fingerprint != command.fingerprint:
            return Rejected(OTHER_FINGERPRINT, "the same effect was requested before with different content")
        if known is not None and known.result is not None:
            return known.result
        kind = command.WhichOneof("action") or ""
        never_began = known is None or self._supervisor.find(_subject(command)) is None
        if kind in STARTS and never_began and self._journal.was_stopped(_subject(command)):
            return Rejected(STOPPED_FIRST, "this instance was already stopped")
        try:
            if known is None:
                subject = _subject(command)
                await to_thread.run_sync(
                    self._journal.record_command, command.effect_id, kind, command.fingerprint, subject
                )
        except OSError as error:
            if kind == "stop":  # the job may be what fills the disk, and a stop can be repeated without a record
                await self._dispatch(command)
            return _unrecorded(error)
        if kind in STARTS and not is_connected():
            return Deferred("the connection closed before the start", RETRY_SECONDS)
        outcome = await self._dispatch(command)
        if not isinstance(outcome, Deferred):
            try:
                await to_thread.run_sync(self._journal.record_result, command.effect_id, outcome)
            except OSError as error:
                return _unrecorded(error)
        return outcome

    async def _dispatch(self, command: wire.Command) -> Outcome:
        match command.WhichOneof("action"):
            case "start":
                return await self._start(command.start)
            case "start_prepared":
                return await self._supervisor.start_prepared(command.start_prepared.instance_id)
            case "stop":
                grace = command.stop.grace_seconds if command.stop.HasField("grace_seconds") else None
                return await self._supervisor.stop(command.stop.instance_id, STOPPED, grace)
            case "signal":
                return await self._signal(command.signal)
            case "write_files":
                wanted = command.write_files
                return await self._supervisor.reload(wanted.instance_id, files_from_wire(wanted.files), wanted.signal)
            case "read_log":
                instance = self._supervisor.find(command.read_log.instance_id)
                if instance is not None:
                    await self._tails.ship(instance)
                return Applied()
            case "forget":
                folder = command.forget.folder
                return await self._supervisor.forget(folder.project, folder.job, folder.job_uid)
            case other:
                return _unsupported(other or "that was sent")

    async def _exec(self, command: wire.Command) -> wire.Result:
        instance = self._supervisor.find(command.exec.instance_id)
        if instance is None or not instance.facts.alive or not command.exec.argv:
            return _result(command.effect_id, Rejected(UNSUPPORTED, "this instance does not run on this node"))
        result = _result(command.effect_id, Applied())
        result.executed.CopyFrom(await execute(instance, command.exec))
        return result

    def _read_output(self, command: wire.Command) -> wire.Result:
        """Part of the output of one instance, or the instances that have output here."""
        wanted = command.read_output
        folder = folder_name(wanted.folder.project or "default", wanted.folder.job)
        if not SAFE_ID.fullmatch(folder):
            return _result(command.effect_id, Rejected(UNSUPPORTED, "folder: not the name of a job"))
        files = [file for file in logs.list_files(self._supervisor.logs / folder) if file.uid == wanted.folder.job_uid]
        result = _result(command.effect_id, Applied())
        if not wanted.instance_id:
            result.output.instances.extend(map(_instance_output, logs.by_instance(files)))
            return result
        mine = [file for file in files if file.instance == wanted.instance_id]
        last = {name: getattr(wanted, name) for name in ("last_lines", "last_bytes") if wanted.HasField(name)}
        try:
            part = logs.read(mine, position=wanted.position, since=wanted.since, timestamps=wanted.timestamps, **last)
        except ValueError:
            return _result(command.effect_id, Rejected(UNSUPPORTED, f"position: {wanted.position!r} is not one"))
        result.output.MergeFrom(
            wire.Output(data=part.data, position=part.position, at_end=part.at_end, removed=part.removed)
        )
        return result

    async def _hand_over(self, message: wire.Handover) -> Outcome:
        """Pause or resume the source of a move, or let its target start. Repeating it returns the same answer."""
        instance = self._supervisor.find(message.instance_id)
        if message.message not in HANDOVERS:
            return _unsupported(f"handover {message.message}".strip())
        if instance is None or not instance.facts.alive or instance.facts.state == "prepared":
            over = message.message == "resume"
            return Applied() if over else Rejected(NOT_RUNNING, "this instance does not run on this node")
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
            return Deferred(f"the agent cannot write to its disk: {error.strerror or error}", RETRY_SECONDS)

    async def _start(self, start: wire.Start) -> Outcome:
        try:
            order = from_wire(start)
        except Refusal as refusal:
            return Rejected(refusal.code, refusal.detail)
        chosen = start.container
        image = None
        if order.image:
            image = ImageAsk(order.image, chosen.login, chosen.always_pull, order.instance, chosen.image_digest)
        files = files_from_wire(start.files)
        return await self._supervisor.start(order, start.secret_env, image, files=files, prepare=start.defer_start)

    async def _signal(self, message: wire.Signal) -> Outcome:
        instance = self._supervisor.find(message.instance_id)
        if instance is None or not instance.facts.alive or not 1 <= message.signal <= 64:
            return Rejected(UNSUPPORTED, "the instance does not run on this node, or the signal is invalid")
        try:
            await instance.signal(message.signal)
        except EngineError as error:
            return Deferred(str(error), RETRY_SECONDS)
        return Applied()


def _unrecorded(error: OSError) -> Deferred:
    log.warning("cannot write the journal", error=str(error))
    return Deferred("the agent's journal cannot be written", RETRY_SECONDS)


def _image_of(command: wire.Command) -> ImageAsk:
    return ImageAsk(command.pull.image, command.pull.login, command.pull.always, command.effect_id)


def _unsupported(command: str) -> Rejected:
    return Rejected(UNSUPPORTED, f"this agent does not support the command {command}: upgrade it")


def _subject(command: wire.Command) -> str:
    """The instance that a command concerns, or else its effect."""
    action = command.WhichOneof("action")
    instance = getattr(getattr(command, action), "instance_id", "") if action else ""
    return instance if SAFE_ID.fullmatch(instance) else command.effect_id


def _instance_output(found: logs.LogOf) -> wire.InstanceOutput:
    return wire.InstanceOutput(
        instance_id=found.instance, attempt=found.attempt, began=found.began, changed=found.changed, bytes=found.bytes
    )


def _result(effect: str, outcome: Outcome) -> wire.Result:
    match outcome:
        case Applied(pid, detail, position):
            return wire.Result(effect_id=effect, outcome=wire.Result.APPLIED, pid=pid, detail=detail, position=position)
        case Rejected(code, detail):
            return wire.Result(effect_id=effect, outcome=wire.Result.REJECTED, code=code, detail=detail)
        case Deferred(detail, retry_after, code):
            return wire.Result(
                effect_id=effect,
                outcome=wire.Result.DEFERRED,
                code=code,
                detail=detail,
                retry_after_seconds=retry_after,
            )
