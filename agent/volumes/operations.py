"""Executes the server's commands and streams for copies."""

from __future__ import annotations

import errno
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from weakref import WeakValueDictionary

import anyio
import structlog
from anyio.abc import TaskStatus

from rmctl.agent.containers.engine import EngineError, EngineUnreachable
from rmctl.agent.containers.images import ImageManager
from rmctl.agent.errors import CopyBusy, JobRejected, JoinRejected
from rmctl.agent.jobs.containers import mount_points
from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.jobs.supervisor import RETRY_SECONDS, Supervisor
from rmctl.agent.start_request import Applied, CommandDeferred, CommandRejected, Outcome
from rmctl.agent.streams.stream import Stream
from rmctl.agent.tasks import supervised
from rmctl.agent.volumes import archives, completeness, drill, restic, rsync
from rmctl.agent.volumes.completeness import Omission
from rmctl.agent.volumes.helper import Helper, Helpers, OperationFailed
from rmctl.agent.volumes.image_files import ImageFiles, list_paths
from rmctl.agent.volumes.undeclared_data import UndeclaredData
from rmctl.api.stream_calls import PULL_TICKET, AgentCall, Disconnected
from rmctl.resources.records import copy_requests
from rmctl.resources.records.copies import OPERATION_FAILED, RSYNC, CheckResult, Inspection, LatestBackups, Snapshot
from rmctl.resources.records.copy_requests import (
    BackUp,
    CheckCopy,
    CopyRequest,
    FillCopy,
    InspectCopy,
    ListBackups,
    RemoveCopy,
    Repository,
    SetCopy,
    VolumeStream,
)
from rmctl.resources.records.effect import UNSUPPORTED
from rmctl.resources.records.image_volumes import find_job
from rmctl.resources.streams import StreamError

LIST_INTERVAL_SECONDS = 60.0
INITIAL_LIST_TIMEOUT_SECONDS = 5.0
MEASURE_INTERVAL_SECONDS = 3600.0
RESULT_WAIT_SECONDS = 5.0
"""How long a command waits for its operation, so that the server learns of the end without delay."""
POLL_SECONDS = 0.1

LongRequest = FillCopy | BackUp | ListBackups | CheckCopy | InspectCopy
Result = Snapshot | LatestBackups | CheckResult | Inspection | None
Connect = Callable[[str], AbstractAsyncContextManager[AgentCall]]

log = structlog.get_logger()


@dataclass
class Operation:
    """A fill, a backup or a check. Its outcome is kept for a server that missed the response."""

    effect: str
    outcome: Outcome | None = None
    ended: anyio.Event = field(default_factory=anyio.Event)


class CopyOperations:
    """Nothing here is journaled: each command can be repeated, and after a restart, the repeat starts the work over."""

    def __init__(self, supervisor: Supervisor, images: ImageManager) -> None:
        self._supervisor = supervisor
        self._copies = supervisor.copies
        self.helpers = Helpers(supervisor.data, supervisor.node, images, self._copies)
        supervisor.data_hooks = undeclared_data = UndeclaredData(self._copies, self.helpers)
        self._image_files = ImageFiles(supervisor, images, self._reading, undeclared_data)
        self._omitted_before_stop: dict[str, Omission] = {}
        """What each copy's backup was about to lack. A stop discards a `VOLUME` that its job does not keep."""
        self._operations: dict[str, Operation] = {}
        self._work: dict[anyio.CancelScope, tuple[str, anyio.Event]] = {}
        """The copy that each running task uses, and the event that is set when the task has let go of it."""
        self._queues: WeakValueDictionary[str, anyio.Lock] = WeakValueDictionary()

    async def run(self, connect: Connect, task_status: TaskStatus[None]) -> None:
        """List and measure the copies until cancelled. Signals startup once the first list arrives or times out."""
        self._connect = connect
        async with anyio.create_task_group() as self._tasks:
            with anyio.move_on_after(INITIAL_LIST_TIMEOUT_SECONDS), suppress(EngineError):
                await self._refresh()
            task_status.started()
            self._tasks.start_soon(supervised, self._measure_periodically)
            self._tasks.start_soon(supervised, self._image_files.watch)
            while True:
                with suppress(EngineError):
                    await self._copies.restore_anchors()
                await anyio.sleep(LIST_INTERVAL_SECONDS if self._copies.list_all() is not None else RETRY_SECONDS)
                with suppress(EngineError):
                    await self._refresh()

    async def _refresh(self) -> None:
        await self._copies.refresh()
        await self.helpers.sweep()

    async def _measure_periodically(self) -> None:
        """Measure the copies that can grow. A new one skips a round: Podman gives it to the first container's user."""
        due: dict[str, float] = {}
        while True:
            await anyio.sleep(LIST_INTERVAL_SECONDS / 2)
            copies = [copy for copy in self._copies.list_all() or () if copy.opened and not copy.missing]
            names = [c.copy.name for c in copies if c.size_bytes is None or self._copies.list_users(c.copy.name)]
            for name in names:
                if name in due and due[name] <= anyio.current_time():
                    due[name] = anyio.current_time() + MEASURE_INTERVAL_SECONDS
                    if not isinstance(outcome := await _outcome(self._measure(name)), Applied):
                        log.warning("cannot measure a volume", volume=name, reason=outcome.detail)
            due = {name: due.get(name, 0.0) for name in names}

    async def _measure(self, name: str) -> None:
        async with self._reading(name) as helper:
            self._copies.note(name, size_bytes=await helper.measure())

    async def execute(self, effect: str, document: str) -> Outcome:
        """Commands for the same copy take effect in the order of their arrival."""
        try:
            request = copy_requests.parse(json.loads(document))
        except ValueError as error:
            return CommandRejected(UNSUPPORTED, f"{error}; upgrade this agent")
        name = request.copy.name
        async with self._queues.setdefault(name, anyio.Lock(fast_acquire=True)):
            if not isinstance(request, LongRequest):
                return await _outcome(self._change(request))
            operation = self._operations.get(name)
            if operation is None or operation.effect != effect:
                if isinstance(request, FillCopy):
                    await self._interrupt(name)
                operation = self._operations[name] = Operation(effect)
                work = partial(self._operate, operation, request)
                self._tasks.start_soon(partial(supervised, work, recover=partial(_fail, operation)))
        with anyio.move_on_after(RESULT_WAIT_SECONDS):
            await operation.ended.wait()
        if isinstance(operation.outcome, CommandDeferred) and self._operations.get(name) is operation:
            del self._operations[name]
        return operation.outcome or CommandDeferred("copying the data", POLL_SECONDS)

    async def _change(self, request: CopyRequest) -> None:
        name = request.copy.name
        await self._refresh()
        match request:
            case RemoveCopy(only_if="" | "unopened" | "sealed" as only_if):
                self._copies.check_removable(name, only_if)
                await self._interrupt(name)
                await self._copies.remove(name, only_if)
                self._operations.pop(name, None)
            case SetCopy(state="retired") if find_job(request.copy.volume) and self._copies.list_users(name):
                raise CopyBusy("its job is using it")  # the server may not know yet that the job has come back
            case SetCopy(state="sealed" | "current" | "retired" as state):
                await self._interrupt(name)
                await self._copies.set_state(request.copy, state)
                for user in self._copies.list_users(name) if state == "retired" else ():
                    await self._supervisor.supersede(user.request.instance)
            case _:
                raise JobRejected(UNSUPPORTED, "this agent does not support the command: upgrade it")

    async def _operate(self, operation: Operation, request: LongRequest) -> None:
        work: Awaitable[Result]
        match request:
            case FillCopy():
                work = self._fill(operation.effect, request)
            case BackUp():
                work = self._back_up(request)
            case ListBackups():
                work = self._list_backups(request)
            case CheckCopy():
                work = self._check(request)
            case InspectCopy():
                work = self._inspect(request.copy.name)
        operation.outcome = await _outcome(_without_retries(work))
        self._copies.note(request.copy.name)
        operation.ended.set()

    async def _back_up(self, request: BackUp) -> Snapshot:
        name, instance = request.copy.name, self._supervisor.find(request.dump_instance)
        # A survey can precede the job's first start, and Podman gives a new volume to the first container's user.
        mounted = "" if request.survey else name
        async with self._using(name), self._open_repository(request.repository, mounted, "backup") as helper:
            if not request.survey:
                self._copies.note(name, size_bytes=await helper.measure())
            if request.prepare_only and not request.survey:
                self._omitted_before_stop[name] = await self._find_omission(helper, name)
            find_omission = partial(self._find_omission, helper, name)
            return await restic.back_up(helper, request, instance, partial(self._copies.note, name), find_omission)

    async def _find_omission(self, helper: Helper, name: str) -> Omission:
        earlier = self._omitted_before_stop.pop(name, Omission())
        current = await completeness.find_omission(helper, name, self._list_users(name), self._image_files)
        if self._copies.get(name).state != "sealed":
            return current
        return Omission(current.problem or earlier.problem, current.warning or earlier.warning)

    def _list_users(self, name: str) -> list[JobInstance]:
        """Unlike `Copies.list_users`, include the instances that have exited."""
        return [instance for instance in self._supervisor.instances() if mount_points(instance.request, name)]

    async def _inspect(self, name: str) -> Inspection:
        paths = list_paths(self._list_users(name))
        used = [(user.request.job, path) for user, path in paths if await self._image_files.check(user, path)]
        async with self._reading(name) as helper:
            return Inspection(await helper.has_files(), tuple(used))

    async def _check(self, request: CheckCopy) -> CheckResult:
        async with self._using(request.copy.name):
            return await drill.check(self._supervisor.find(request.instance), request)

    async def _list_backups(self, request: ListBackups) -> LatestBackups:
        async with self._open_repository(request.repository) as helper:
            return LatestBackups.of(await restic.list_snapshots(helper, incomplete=request.incomplete))

    async def _fill(self, effect: str, request: FillCopy) -> Snapshot | None:
        name, snapshot, size = request.copy.name, None, None if request.source else 0
        async with self._using(name):
            async with self._copies.lock(name):
                await self._copies.create(request.copy)
                if request.snapshot or request.source:
                    await self._copies.update(name, state="filling")
            if request.repository is not None:
                async with self._open_repository(request.repository, name, "fill") as helper:
                    self._report_progress(helper, name, "wchar")
                    snapshot = await restic.get_snapshot(helper, request.snapshot, request.own)
                    await restic.restore(helper, snapshot, request.directory)
                    await drill.empty_directories(helper, request.covered)
                    if not await helper.has_files():
                        snapshot = replace(
                            snapshot,
                            warning=snapshot.warning or restic.describe_empty(snapshot.id),
                            is_empty=request.inspect,
                        )
                    size = await helper.measure()
            elif request.source:
                async with self.helpers.open(name, writable=True, tool=RSYNC) as helper:
                    self._report_progress(helper, name, "rchar" if request.final else "wchar")
                    if request.size_bytes:
                        await helper.require_space(request.size_bytes)
                    async with self._connect(PULL_TICKET + effect) as call:
                        await rsync.pull(helper, call, final=request.final)
            if request.snapshot or request.final:
                await self._copies.update(name, state="filled", size_bytes=size)
        return snapshot

    async def serve(self, stream: Stream, request: VolumeStream) -> None:
        """Raises StreamError."""
        try:
            async with self._using(request.copy.name):
                await self._serve(stream, request)
        except JobRejected as rejection:
            raise StreamError(500, "VolumeFailed", rejection.detail) from None
        except (CopyBusy, EngineError, OSError) as error:
            raise StreamError(rsync.UNAVAILABLE, "ServiceUnavailable", str(error)) from None

    async def _serve(self, stream: Stream, request: VolumeStream) -> None:
        name = request.copy.name
        match request.action:
            case "history" if request.repository:
                async with self._open_repository(request.repository) as helper:
                    snapshots = await restic.list_snapshots(helper, incomplete=request.incomplete)
                    if not snapshots:
                        await restic.check_readable(helper)
                    for snapshot in snapshots:
                        await stream.send(f"{snapshot.encode()}\n".encode())
            case "export" if request.repository:
                async with self._open_repository(request.repository) as helper:
                    snapshot = await restic.get_snapshot(helper, request.snapshot, request.own)
                    await restic.export(helper, snapshot, stream.send)
            case "export":
                async with self.helpers.open(name) as helper:
                    await archives.pack(helper, stream.send, live=bool(self._copies.list_users(name)))
            case "import":
                await self._import(stream, name)
            case "send" | "sendSealed":
                if request.action == "sendSealed" and (state := self._copies.get(name).state) != "sealed":
                    raise OperationFailed(f'the copy "{name}" is {state}, not sealed')
                async with self.helpers.open(name, tool=RSYNC) as helper:
                    await rsync.send(helper, stream)
            case other:
                raise OperationFailed(f'this agent does not support the request "{other}": upgrade it')

    async def _import(self, stream: Stream, name: str) -> None:
        """The problem is stored first, so that a restarted agent reports the import as failed."""
        async with self._copies.lock(name):
            copy = self._copies.get(name)
            if copy.opened or copy.state != "filling" or copy.problem or name in self._copies.importing:
                raise StreamError(409, "Conflict", f'the copy "{name}" is not waiting for an import')
            self._copies.importing.add(name)
        try:
            await self._copies.update(name, problem="the import was interrupted")
            async with self.helpers.open(name, writable=True) as helper:
                self._report_progress(helper, name, "wchar")
                await helper.run("import the archive", f"{archives.UNPACK}\nunpack </io/in", feed=stream.copy_input)
                size = await helper.measure()
            await self._copies.update(name, state="filled", problem="", size_bytes=size)
        except OperationFailed as failure:
            await self._copies.update(name, problem=failure.detail)
            raise StreamError(400, "BadRequest", failure.detail) from None
        finally:
            self._copies.importing.remove(name)
            self._copies.note(name)

    def _open_repository(
        self, repository: Repository, copy: str = "", purpose: restic.Purpose = "read"
    ) -> AbstractAsyncContextManager[Helper]:
        return restic.open_repository(self.helpers, repository, self._supervisor.authorize_path, copy, purpose)

    def _report_progress(self, helper: Helper, name: str, counter: str) -> None:
        async def report(counters: Mapping[str, int]) -> None:
            if (copy := self._copies.find(name)) is not None:
                self._copies.note(name, done_bytes=max(copy.done_bytes, counters.get(counter, 0)))

        helper.on_progress = report

    @asynccontextmanager
    async def _using(self, name: str) -> AsyncIterator[None]:
        """Raises OperationFailed if a command for the copy interrupts the block."""
        scope, released = anyio.CancelScope(), anyio.Event()
        self._work[scope] = name, released
        try:
            with scope:
                await self._refresh()
                yield
        finally:
            del self._work[scope]
            released.set()
        if scope.cancelled_caught:
            raise OperationFailed(f'interrupted by another operation on the copy "{name}"')

    @asynccontextmanager
    async def _reading(self, name: str) -> AsyncIterator[Helper]:
        async with self._using(name), self.helpers.open(name) as helper:
            yield helper

    async def _interrupt(self, name: str) -> None:
        while work := [(scope, released) for scope, (copy, released) in self._work.items() if copy == name]:
            work[0][0].cancel()
            await work[0][1].wait()


async def _outcome(work: Awaitable[Result]) -> Outcome:
    try:
        result = await work
    except JobRejected as rejection:
        return CommandRejected(rejection.code, rejection.detail)
    except Disconnected as error:
        return CommandDeferred(f"lost the connection to the source node: {str(error) or 'it was closed'}", 1.0)
    except (CopyBusy, EngineError, JoinRejected, OSError) as error:
        return CommandDeferred(str(error), 1.0 if isinstance(error, CopyBusy) else RETRY_SECONDS)
    return Applied(position=None if result is None else result.encode())


async def _without_retries(work: Awaitable[Result]) -> Result:
    """Fail if the engine or the disk refuses, because jobs may be stopped for as long as the work is repeated."""
    try:
        return await work
    except EngineError as error:
        raise error if isinstance(error, EngineUnreachable) else OperationFailed(str(error)) from None
    except OSError as error:
        raise (
            OperationFailed(str(error)) if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EROFS) else error
        ) from None


async def _fail(operation: Operation, problem: str) -> None:
    operation.outcome = CommandRejected(OPERATION_FAILED, problem)
    operation.ended.set()
