"""Sends the tail of each job's log to the server whenever it changes."""

from __future__ import annotations

from weakref import WeakSet

import anyio
from anyio import to_thread

from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.jobs.supervisor import Supervisor
from rmctl.agent.server.outbox import Outbox
from rmctl.agent.shim.output import TAIL_BYTES, Tail, change_marker, read_tail
from rmctl.api.proto import agent_pb2 as wire

POLL_INTERVAL_SECONDS = 1.0

Mark = tuple[int, int, int]
NO_OUTPUT: Mark = (0, 0, 0)


class LogShipper:
    """Sends log tails and tracks which ones the server has acknowledged."""

    def __init__(self, supervisor: Supervisor, outbox: Outbox) -> None:
        self._supervisor = supervisor
        self._outbox = outbox
        self._shipped: dict[str, Mark] = {}
        self._pending: dict[int, tuple[str, Mark]] = {}
        self._seq = 0
        self._complete: WeakSet[JobInstance] = WeakSet()
        """Exited instances with nothing left to send. Their files are no longer checked."""

    def rewind(self) -> None:
        """Arrange for unacknowledged tails to be resent after a reconnect."""
        for instance_id, _ in self._pending.values():
            self._shipped.pop(instance_id, None)
        self._pending.clear()

    def acknowledge(self, seq: int) -> None:
        for number in [number for number in self._pending if number <= seq]:
            instance_id, shipped = self._pending.pop(number)
            instance = self._supervisor.find(instance_id)
            if instance is not None and not instance.facts.alive and change_marker(instance.directory.path) == shipped:
                instance.directory.set_output_acknowledged()

    async def run(self) -> None:
        """Send tails until the connection closes."""
        while True:
            for instance in self._supervisor.instances():
                if instance in self._complete:
                    continue
                if instance.facts.alive or _has_unacknowledged_output(instance):
                    await self.ship(instance)
                else:
                    self._complete.add(instance)
            self._drop_removed()
            await anyio.sleep(POLL_INTERVAL_SECONDS)

    async def ship(self, instance: JobInstance) -> None:
        """Send the tail if it changed since it was last sent. A slot sends its failed tasks' output instead."""
        if instance.request.slot:
            self._complete.add(instance)
            return
        current = change_marker(instance.directory.path)
        if current == self._shipped.get(instance.facts.id, NO_OUTPUT):
            if not instance.facts.alive and (instance.facts.id, current) not in self._pending.values():
                self._complete.add(instance)
            return
        tail = await to_thread.run_sync(_read_masked_tail, instance)
        self._seq += 1
        self._shipped[instance.facts.id] = current
        self._pending[self._seq] = (instance.facts.id, current)
        has_successor = any(
            other.facts.attempt > instance.facts.attempt for other in self._supervisor.instances_of(instance.request)
        )
        self._outbox.add_tail(
            wire.LogTail(
                seq=self._seq,
                job_uid=instance.facts.uid,
                job=instance.facts.job,
                instance_id=instance.facts.id,
                attempt=instance.facts.attempt,
                previous=has_successor,
                bytes=tail.data,
                truncated=tail.truncated,
                at=current[2] / 1e9,
            )
        )

    def _drop_removed(self) -> None:
        known = {instance.facts.id for instance in self._supervisor.instances()}
        self._shipped = {instance_id: shipped for instance_id, shipped in self._shipped.items() if instance_id in known}


def _has_unacknowledged_output(instance: JobInstance) -> bool:
    return not instance.directory.output_acknowledged and change_marker(instance.directory.path) != NO_OUTPUT


def _read_masked_tail(instance: JobInstance) -> Tail:
    """Return the tail with secrets masked. Extra bytes are read so that a secret on the boundary is masked too."""
    tail = read_tail(instance.directory.path, instance.mask.longest)
    data = instance.mask.apply(tail.data)
    return Tail(data[-TAIL_BYTES:], tail.truncated or len(data) > TAIL_BYTES)
