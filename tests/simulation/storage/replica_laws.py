"""The invariants of private networks, bundle volumes and container permissions."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.store.notifications import ResourceWritten
from tests.simulation.health.readiness_laws import ready_instance
from tests.simulation.laws import Laws
from tests.simulation.promises import DataLost, LimitPassed, RanTwice

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent
    from tests.simulation.world import World


class LossAware(Laws):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.written_off: set[str] = set()
        """The instances that were on a node while it was lost. They may be running without the server's consent."""

    def notified(self, note: object) -> None:
        if (
            isinstance(note, ResourceWritten)
            and isinstance(node := note.resource, Node)
            and node.status.phase == "lost"
        ):
            claims = self.world.watcher.allocations.values()
            self.written_off |= {claim.instance for claim in claims if claim.node == node.name}


class PrivateNetworkLaws(LossAware):
    """The jobs that share a replica's network or volumes never span two nodes, unless one node was lost."""

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        spec = command.spec
        if not spec.shares_replica or command.instance in self.written_off:
            return
        for process in (process for node in self.world.nodes if node is not agent for process in node.machine.alive()):
            other = process.command.spec
            shares = (spec.network and other.network) or (spec.bundle_volumes and other.bundle_volumes)
            if shares and other.role == spec.role and process.facts.id not in self.written_off:
                where = f"{process.command.job} is running on {process.facts.node}"
                text = f"a replica runs on two nodes: {command.job} starts on {agent.name}, but {where}"
                self.world.fail(RanTwice(text))


class _Boot(NamedTuple):
    node: str
    number: int


class StartOrderLaws(LossAware):
    """On another node or after a reboot, a job in a private network starts only once its dependencies are ready.

    A dependency is excused if it was stopped, or had ended, at some point since the job's previous start.
    """

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._previous: dict[str, tuple[_Boot, str]] = {}
        """Where each job last started, and the ID of that run."""
        self._seen: dict[str, set[tuple[str, _Boot | None]]] = {}
        """For each job, where its dependencies have been ready since then. None means that one was excused."""

    def notified(self, note: object) -> None:
        super().notified(note)
        if isinstance(note, ResourceWritten) and isinstance(note.resource, Job):
            for job in self.world.watcher.jobs.values():
                self._observe(job)

    def _observe(self, job: Job) -> None:
        for other in self._dependencies(job):
            seen, status = self._seen.setdefault(job.uid, set()), other.status
            is_stopped = other.deleting or not other.spec.active or other.spec.placing_stopped
            is_apart = not (other.spec.network and job.spec.network and status.shares_replica)
            if is_stopped or is_apart or status.phase in ("completed", "dropped"):
                seen.add((other.uid, None))
            elif status.node is not None and ready_instance(other) is not None:
                seen.add((other.uid, _Boot(status.node, self.world.node(status.node).machine.boot)))

    def _dependencies(self, job: Job) -> list[Job]:
        entries = [name for name, goal in job.spec.after.items() if goal == "ready"]
        others = self.world.watcher.jobs.values() if entries else ()
        replica = (other for other in others if (other.owner, other.spec.role) == (job.owner, job.spec.role))
        return [other for other in replica if other.spec.entry in entries]

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        job = self.world.watcher.jobs.get(command.job_uid)
        if job is None or not command.spec.network or command.instance in self.written_off:
            return
        here, run = _Boot(agent.name, agent.machine.boot), command.instance.rpartition(".")[0]
        before, previous_run = self._previous.get(job.uid, (here, run))
        self._previous[job.uid] = here, run
        seen = self._seen.pop(job.uid, set())
        self._observe(job)
        last = job.status.last_exit
        is_rebooted = here != before and last is not None and last.cause in ("nodeLost", "nodeShutdown")
        if run != previous_run or not (here.node != before.node or is_rebooted):
            return
        met = {uid for uid, boot in seen if boot is None or (boot.node == here.node and boot != before)}
        for other in self._dependencies(job):
            self.world.counts["ordered starts of a replica"] += 1
            if other.uid not in met:
                self.world.fail(f"{command.job} starts again on {agent.name} before {other.name} is ready there")


@dataclass
class _Data:
    """Where a volume's data is, and the instances that have written it. `reported` means that the server knows."""

    node: str
    boot: int
    writers: set[str] = field(default_factory=set)
    reported: bool = False


class VolumeLaws(LossAware):
    """A replica's jobs stay with their data unless its node is declared lost, or the volume's name is removed.

    The server cannot protect data that it has not heard of by the time that the node is lost, or rebooted.
    """

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._data: dict[str, _Data] = {}
        self._abandoned: set[tuple[str, str]] = set()
        """(volume ID, node) for the data that was on a node when an operator declared it lost."""

    def notified(self, note: object) -> None:
        super().notified(note)
        match note:
            case ResourceWritten(resource=Job(status=status)) if status.started_at is not None:
                for data in self._data.values():
                    data.reported |= status.instance_id in data.writers
            case ResourceWritten(resource=Node() as node) if node.status.given_up:
                self._abandoned |= {(key, node.name) for key, data in self._data.items() if data.node == node.name}

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        spec = command.spec
        own = [f"{command.job_uid}.{name}" for name in spec.own_volumes] if spec.shares_replica else []
        for volume_id in () if command.instance in self.written_off else (*spec.volume_ids.values(), *own):
            data = self._data.get(volume_id)
            if data is not None and data.node != agent.name and not self._may_be_lost(volume_id, data):
                self.world.fail(DataLost(f"{command.job} starts on {agent.name}, but its data is on {data.node}"))
            if data is None or data.node != agent.name:
                data = self._data[volume_id] = _Data(agent.name, agent.machine.boot)
                self._abandoned.discard((volume_id, agent.name))
            data.writers.add(command.instance)

    def _may_be_lost(self, volume_id: str, data: _Data) -> bool:
        is_cut_off = data.writers <= self.written_off or self.world.node(data.node).machine.boot != data.boot
        return (volume_id, data.node) in self._abandoned or (is_cut_off and not data.reported)


class PermissionLaws(Laws):
    """No job runs on a node whose agent does not grant its permissions."""

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        container = command.spec.container
        if container is not None and (missing := set(container.permissions) - set(agent.inventory.allowed)):
            self.world.fail(LimitPassed(f"{command.job} starts on {agent.name}, which does not allow {min(missing)}"))
