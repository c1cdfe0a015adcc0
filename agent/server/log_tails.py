"""Sends the end of each job's log to the server, whenever it has changed."""

from __future__ import annotations

from weakref import WeakSet

import anyio
from anyio import to_thread

from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.jobs.supervisor import Supervisor
from rmctl.agent.server.outbox import Outbox
from rmctl.agent.shim.output import TAIL_BYTES, Tail, mark, read_tail
from rmctl.api.proto import agent_pb2 as wire

CHECK_SECONDS = 1.0

Mark = tuple[int, int, int]
NO_OUTPUT: Mark = (0, 0, 0)


class Tails:
    """Sends log tails, and remembers which the server has acknowledged."""

    def __init__(self, supervisor: Supervisor, outbox: Outbox) -> None:
        self._supervisor = supervisor
        self._outbox = outbox
        self._shipped: dict[str, Mark] = {}
        self._pending: dict[int, tuple[str, Mark]] = {}
        self._seq = 0
        self._complete: WeakSet[JobInstance] = WeakSet()
        """Ended instances with nothing left to send, whose files are no longer checked."""

    def rewind(self) -> None:
        """After a reconnect: send tails that were not acknowledged again."""
        for instance_id, _ in self._pending.values():
            self._shipped.pop(instance_id, None)
        self._pending.clear()

    def acknowledge(self, seq: int) -> None:
        for number in [number for number in self._pending if number <= seq]:
            instance_id, shipped = self._pending.pop(number)
            instance = self._supervisor.find(instance_id)
            if instance is not None and not instance.facts.alive and mark(instance.folder.path) == shipped:
                instance.folder.set_output_acknowledged()

    async def run(self) -> None:
        """Send tails until the connection ends."""
        while True:
            for instance in self._supervisor.instances():
                if instance in self._complete:
                    continue
                if instance.facts.alive or _has_unacknowledged_output(instance):
                    await self.ship(instance)
                else:
                    self._complete.add(instance)
            self._drop_removed()
            await anyio.sleep(CHECK_SECONDS)

    async def ship(self, instance: JobInstance) -> None:
        """Send the tail if it changed since it was last sent."""
        now = mark(instance.folder.path)
        if now == self._shipped.get(instance.facts.id, NO_OUTPUT):
            if not instance.facts.alive and (instance.facts.id, now) not in self._pending.values():
                self._complete.add(instance)
            return
        tail = await to_thread.run_sync(_read_masked_tail, instance)
        self._seq += 1
        self._shipped[instance.facts.id] = now
        self._pending[self._seq] = (instance.facts.id, now)
        later = any(
            other.facts.attempt > instance.facts.attempt for other in self._supervisor.instances_of(instance.order)
        )
        self._outbox.add_tail(
            wire.LogTail(
                seq=self._seq,
                job_uid=instance.facts.uid,
                job=instance.facts.job,
                instance_id=instance.facts.id,
                attempt=instance.facts.attempt,
                previous=later,
                bytes=tail.data,
                truncated=tail.truncated,
                at=now[2] / 1e9,
            )
        )

    def _drop_removed(self) -> None:
        known = {instance.facts.id for instance in self._supervisor.instances()}
        self._shipped = {instance_id: shipped for instance_id, shipped in self._shipped.items() if instance_id in known}


def _has_unacknowledged_output(instance: JobInstance) -> bool:
    return not instance.folder.output_acknowledged and mark(instance.folder.path) != NO_OUTPUT


def _read_masked_tail(instance: JobInstance) -> Tail:
    """The tail without secrets. More than the tail is read, so that a secret cut in half is masked too."""
    found = read_tail(instance.folder.path, instance.mask.longest)
    data = instance.mask.apply(found.data)
    return Tail(data[-TAIL_BYTES:], found.truncated or len(data) > TAIL_BYTES)
