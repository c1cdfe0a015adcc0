"""One session with the server: the Hello, heartbeats, commands and reports."""

from __future__ import annotations

import math
import time
from asyncio import CancelledError, InvalidStateError, current_task
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

import anyio
import structlog
from anyio import to_thread
from anyio.abc import TaskGroup

from rmctl.agent.containers.images import ImageManager
from rmctl.agent.errors import NewEpoch, StreamLost
from rmctl.agent.jobs.supervisor import Supervisor
from rmctl.agent.server.commands import CommandExecutor
from rmctl.agent.server.epoch import EpochFile
from rmctl.agent.server.journal import Journal
from rmctl.agent.server.log_tails import LogShipper
from rmctl.agent.server.outbox import Outbox, instance_of
from rmctl.agent.shim.files import write_fence
from rmctl.agent.shim.processes import boottime
from rmctl.agent.tasks import supervised
from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.copies import copies_to_wire
from rmctl.api.proto.translate import rank_to_wire

if TYPE_CHECKING:
    from grpc.aio import StreamStreamCall

    from rmctl.api.proto.agent_pb2_grpc import AgentsAsyncStub

    Call = StreamStreamCall[wire.Up, wire.Down]

WELCOME_TIMEOUT_SECONDS = 10.0
MAX_MISSED_HEARTBEATS = 3
TICKS_PER_INTERVAL = 5
"""The number of wall-clock ticks per heartbeat interval. All agents align their heartbeats to these ticks."""
DIRECTORY_CHECK_SECONDS = 60.0
"""How often the agent checks with the server that the jobs with data on this node still exist."""
DIRECTORIES_PER_HEARTBEAT = 200
log = structlog.get_logger()


@dataclass(frozen=True)
class AgentComponents:
    """The long-lived agent components that a session uses."""

    journal: Journal
    outbox: Outbox
    supervisor: Supervisor
    tails: LogShipper
    commands: CommandExecutor
    images: ImageManager
    epoch: EpochFile


class Session:
    """One connection. Commands run in the task group `work`, so that they survive a broken connection."""

    def __init__(
        self,
        parts: AgentComponents,
        work: TaskGroup,
        hello: wire.Hello,
        joined: Callable[[wire.Welcome], None],
        announced: Callable[[Mapping[str, str]], None],
    ) -> None:
        self._on_servers = announced
        self._reachable_servers = 0
        self._parts = parts
        self._work = work
        self._hello = hello
        self._on_welcome = joined
        self._welcome = wire.Welcome()
        self._welcomed = anyio.Event()
        self._heartbeats = Heartbeats(boottime())
        self._reported_images = tuple(hello.inventory.images)
        self._reported_copies = hello.copies if hello.HasField("copies") else None
        self._reported_image_files: dict[str, bool] = {}
        self._copies_version = parts.supervisor.copies.version
        self._notice: tuple[int, wire.Notice] | None = None
        """The sequence number of the heartbeat that follows the last notice sent, and that notice.

        Acknowledging the heartbeat also acknowledges the notice.
        """
        self._reported_ranks = hello.ranks
        self._reported_hosts: tuple[str, ...] = ()
        self._reported_checks: dict[str, bool] | None = None
        self._pace = self._promised_pace = 0.0
        """The heartbeat interval that the server wants for jobs with failover, and the last one sent to it."""
        self._leaving: anyio.Event | None = None
        self._closed = False
        self._unchecked: list[wire.JobFolder] = []
        self._check_at = boottime() + DIRECTORY_CHECK_SECONDS

    async def run(self, stub: AgentsAsyncStub) -> None:
        """Serve the connection until it breaks, then raise StreamLost or a gRPC error.

        The session sends outbox messages from its own task. A task managed by gRPC would keep running after the server
        ends the call, and would consume messages meant for the next session.
        """
        call: Call = stub.Session()  # type: ignore[call-arg]  # the type stubs require a request iterator
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._send_until_closed, call)
                tasks.start_soon(self._detect_timeout)
                try:
                    async for down in call:
                        await self._receive(down, tasks)
                except CancelledError:  # gRPC also raises it if sending fails
                    # While the call is connecting, it is the error of gRPC's own task, which no scope would catch.
                    await anyio.lowlevel.checkpoint_if_cancelled()
                    if _cancelled():
                        raise
                raise StreamLost("the stream ended")
        finally:
            self._closed = True
            call.cancel()

    async def withdraw_promise(self) -> None:
        """Tell the server that the heartbeats will pause, so that it does not take that for the node's death."""
        if self.has_promise:
            self._leaving, self._pace = anyio.Event(), 0.0
            self._parts.outbox.notify()
            await self._leaving.wait()

    def report_reachable_servers(self, count: int) -> None:
        """Send the count with the next heartbeat."""
        self._reachable_servers = count

    @property
    def has_promise(self) -> bool:
        return bool(self._promised_pace) and not self._closed

    async def _send_until_closed(self, call: Call) -> None:
        """Send messages until the call ends. Call errors are ignored here, because the receive loop raises them too."""
        try:
            await self._send(call.write)
        except InvalidStateError:
            return
        except CancelledError:
            if _cancelled():
                raise

    async def _send(self, write: Callable[[wire.Up], Awaitable[None]]) -> None:
        """Send the Hello, then heartbeats on schedule, with other messages in between."""
        self._heartbeats.send(0, boottime())
        self._hello.uptime_ms = int(boottime() * 1000)
        await write(wire.Up(hello=self._hello))
        await self._welcomed.wait()
        seq, due = 0, boottime()
        while True:
            messages = list(self._parts.outbox.take())  # first, so that a result follows the copies that it changed
            copies, ranks, hosts = self._changed_copies(), self._changed_ranks(), self._changed_hosts()
            image_files = self._changed_image_files()
            checks = self._changed_checks()
            has_news = any(each is not None for each in (copies, ranks, hosts, image_files, checks))
            has_news |= self._parts.supervisor.usage.is_urgent
            if boottime() >= due or has_news or self._pace != self._promised_pace:
                interval = min(self._welcome.heartbeat_seconds, self._pace or math.inf)
                seq, due = seq + 1, boottime() + until_heartbeat(interval, time.time())
                self._promised_pace = self._pace
                self._heartbeats.send(seq, boottime())
                removable = self._parts.images.removable
                heartbeat = wire.Heartbeat(
                    seq=seq,
                    images=self._changed_images(),
                    removable_images=removable,
                    copies=copies,
                    image_files=image_files,
                    ranks=ranks,
                    hosts_without_backend=hosts,
                    backend_checks=checks,
                    pace_seconds=self._pace,
                    reachable_servers=self._reachable_servers,
                    sent_at=time.time(),
                )
                self._reachable_servers = 0
                if (usage := self._parts.supervisor.usage.take()) is not None:
                    heartbeat.usage.CopyFrom(usage)
                heartbeat.kept.extend(self._directories_to_check())
                await write(wire.Up(heartbeat=heartbeat))
            for message in messages:
                await write(message)
                if message.HasField("notice"):
                    self._notice = seq + 1, message.notice
            with anyio.move_on_after(due - boottime()):
                await self._parts.outbox.wait()

    def _changed_images(self) -> wire.Images | None:
        """Return the node's images if they have changed since this connection last reported them."""
        images = self._parts.images.references
        if images == self._reported_images:
            return None
        self._reported_images = images
        return wire.Images(references=images)

    def _changed_copies(self) -> wire.Copies | None:
        """Return the node's copies if they have changed since this connection last reported them."""
        copies = self._parts.supervisor.copies
        if copies.version == self._copies_version:
            return None
        self._copies_version, current = copies.version, list_copies(self._parts.supervisor)
        if current == self._reported_copies:
            return None
        self._reported_copies = current
        return current

    def _changed_image_files(self) -> wire.ImageFiles | None:
        if (has_files := self._parts.supervisor.copies.image_files) == self._reported_image_files:
            return None
        self._reported_image_files = has_files
        return wire.ImageFiles(has_files=has_files)

    def _changed_ranks(self) -> wire.Ranks | None:
        if (ranks := list_ranks(self._parts.commands)) == self._reported_ranks:
            return None
        self._reported_ranks = ranks
        return ranks

    def _changed_hosts(self) -> wire.Hosts | None:
        if (hosts := self._parts.supervisor.backends.hosts_without_backend) == self._reported_hosts:
            return None
        self._reported_hosts = hosts
        return wire.Hosts(names=hosts)

    def _changed_checks(self) -> wire.BackendChecks | None:
        if (results := self._parts.supervisor.backends.check_results) == self._reported_checks:
            return None
        self._reported_checks = results
        return wire.BackendChecks(has_connected=results)

    def _directories_to_check(self) -> list[wire.JobFolder]:
        """Return the next batch of job directories to verify, to recover from a missed Forget or a failed removal."""
        if not self._unchecked and boottime() >= self._check_at:
            self._unchecked = list_job_directories(self._parts.supervisor)
            self._check_at = boottime() + DIRECTORY_CHECK_SECONDS
        batch, self._unchecked = (
            self._unchecked[:DIRECTORIES_PER_HEARTBEAT],
            self._unchecked[DIRECTORIES_PER_HEARTBEAT:],
        )
        return batch

    async def _detect_timeout(self) -> None:
        with anyio.move_on_after(WELCOME_TIMEOUT_SECONDS):
            await self._welcomed.wait()
        if not self._welcomed.is_set():
            raise StreamLost("timed out: the server did not respond to the Hello")
        timeout = MAX_MISSED_HEARTBEATS * self._welcome.heartbeat_seconds
        while True:
            remaining = self._heartbeats.last_ack_at + timeout - boottime()
            if remaining <= 0:
                raise StreamLost("timed out: the server did not acknowledge the heartbeats")
            await anyio.sleep(remaining)

    async def _receive(self, down: wire.Down, tasks: TaskGroup) -> None:
        match down.WhichOneof("message"):
            case "welcome" if down.welcome.HasField("restored"):
                await self._handle_restore(down.welcome)
            case "welcome":
                await self._resume(down.welcome)
                tasks.start_soon(supervised, self._parts.tails.run)
                tasks.start_soon(supervised, self._parts.supervisor.usage.run, down.welcome.heartbeat_seconds)
                orphans = self._parts.supervisor.orphans.intersection(down.welcome.superseded)
                if orphans:
                    tasks.start_soon(self._stop_orphans, orphans)
            case "command":
                recover = partial(self._recover, down.command)
                self._work.start_soon(partial(supervised, self._execute, down.command, recover=recover))
            case "ack":
                self._receive_ack(down.ack)

    async def _handle_restore(self, welcome: wire.Welcome) -> None:
        await self._switch_epoch(welcome.restored.instances, welcome.restored.lost_jobs)
        self._parts.epoch.announce(welcome.epoch)
        raise NewEpoch("the server has a new epoch, probably after a restore; reporting all instances again")

    async def _switch_epoch(self, instances: Iterable[str], lost_jobs: Iterable[str]) -> None:
        try:
            await self._parts.supervisor.handle_restore(instances, lost_jobs)
        except OSError as error:
            raise StreamLost(f"cannot switch to the server's new epoch: {error}") from error

    async def _resume(self, welcome: wire.Welcome) -> None:
        if welcome.HasField("epoch"):
            if welcome.epoch != self._hello.epoch:  # a node that rejoins with a token gets no `restored`
                await self._switch_epoch((), [directory.job_uid for directory in welcome.gone])
            await to_thread.run_sync(self._parts.epoch.save, welcome.epoch)
        self._welcome = welcome
        self._acknowledge_heartbeat(0)
        self._on_welcome(welcome)
        listed_alive = {instance.instance_id for instance in self._hello.instances if instance.state != wire.EXITED}
        self._acknowledge_reports(welcome.report_seq, unstored=listed_alive)
        self._parts.tails.rewind()
        self._parts.outbox.rewind(welcome.report_seq)
        for instance in set(welcome.superseded) - self._parts.supervisor.orphans:
            log.info("stopping an instance: a newer instance has replaced it", instance=instance)
            self._work.start_soon(supervised, self._parts.supervisor.supersede, instance)
        self._forget(welcome.gone)
        self._welcomed.set()

    def _forget(self, gone: Iterable[wire.JobFolder]) -> None:
        for folder in gone:
            self._work.start_soon(supervised, self._parts.supervisor.forget, folder.project, folder.job, folder.job_uid)

    async def _stop_orphans(self, instances: frozenset[str]) -> None:
        """Stop instances whose directory was lost. The next Hello reports their exit implicitly, by omitting them."""
        await self._parts.supervisor.stop_orphans(instances)
        raise StreamLost("the orphaned instances have stopped; reconnecting to update the server")

    async def _execute(self, command: wire.Command) -> None:
        self._respond(await self._parts.commands.execute(command, lambda: not self._closed))

    async def _recover(self, command: wire.Command, problem: str) -> None:
        self._respond(await self._parts.commands.recover(command, problem))

    def _respond(self, result: wire.Result) -> None:
        if not self._closed:
            self._parts.outbox.add_result(result)

    def _receive_ack(self, ack: wire.Ack) -> None:
        if ack.heartbeat:
            self._acknowledge_heartbeat(ack.heartbeat)
            self._adopt_pace(ack.pace_seconds)
            if self._notice is not None and ack.heartbeat >= self._notice[0]:
                self._parts.outbox.acknowledge_notice(self._notice[1])
        if ack.servers:
            self._on_servers(dict(ack.servers))
        if ack.seq:
            self._acknowledge_reports(ack.seq)
        if ack.unneeded_images:
            self._parts.images.remove(ack.unneeded_images)
        if ack.log_tail:
            self._parts.tails.acknowledge(ack.log_tail)
        self._forget(ack.gone)

    def _adopt_pace(self, seconds: float) -> None:
        if self._leaving is None and seconds != self._pace:
            self._pace = seconds
            self._parts.outbox.notify()
        elif self._leaving is not None and not self._promised_pace and self._heartbeats.are_acknowledged:
            self._leaving.set()

    def _acknowledge_heartbeat(self, seq: int) -> None:
        sent = self._heartbeats.acknowledge(seq, boottime())
        if sent is not None and self._welcome.fence_seconds > 0:
            try:
                write_fence(self._parts.supervisor.fence, sent + self._welcome.fence_seconds)
            except OSError as error:
                log.warning("cannot write the fence; jobs with onDisconnect: stop will be stopped", error=str(error))

    def _acknowledge_reports(self, seq: int, *, unstored: Container[str] = ()) -> None:
        """Drop the stored reports without waiting for the disk, which would delay the heartbeats' acknowledgements.

        A Hello replaces the reports before it. `unstored` holds the instances whose exit it has left out, if any.
        """
        reports = map(instance_of, self._parts.journal.acknowledge(seq))
        if exited := [facts.id for facts in reports if not facts.alive and facts.id not in unstored]:
            self._work.start_soon(supervised, self._parts.supervisor.acknowledge_exits, exited)


def list_job_directories(supervisor: Supervisor) -> list[wire.JobFolder]:
    directories = supervisor.list_job_directories()
    return [wire.JobFolder(project=project, job=job, job_uid=uid) for project, job, uid in directories]


def list_copies(supervisor: Supervisor) -> wire.Copies | None:
    copies = supervisor.copies.list_all()
    return None if copies is None else copies_to_wire(copies)


def list_ranks(commands: CommandExecutor) -> wire.Ranks:
    return wire.Ranks(ranks=map(rank_to_wire, commands.ranks.reports if commands.ranks else ()))


def until_heartbeat(interval: float, now: float) -> float:
    """Return the seconds until the next heartbeat: the interval, shortened to align with a wall-clock tick.

    Nodes with synchronized clocks therefore send heartbeats in bursts, which reduces server wakeups. A wakeup costs
    the server more than handling a heartbeat does.
    """
    tick = interval / TICKS_PER_INTERVAL
    return interval - now % tick if tick else 0.0


def _cancelled() -> bool:
    """Return True if the current task is being cancelled."""
    task = current_task()
    return task is not None and task.cancelling() > 0


class Heartbeats:
    """Tracks the send times of unacknowledged heartbeats, in monotonic seconds. Sequence number 0 is the Hello."""

    def __init__(self, now: float) -> None:
        self._sent = {0: now}
        self.last_ack_at = now
        """When the last acknowledgement arrived."""

    @property
    def are_acknowledged(self) -> bool:
        return not self._sent

    def send(self, seq: int, now: float) -> None:
        self._sent[seq] = now

    def acknowledge(self, seq: int, now: float) -> float | None:
        """Return when the heartbeat was sent, or None if it is unknown or already acknowledged.

        The fence is measured from the send time, which is always earlier than the time the server received it.
        """
        sent = self._sent.get(seq)
        if sent is None:
            return None
        self._sent = {number: at for number, at in self._sent.items() if number > seq}
        self.last_ack_at = now
        return sent
