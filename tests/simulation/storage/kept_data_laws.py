"""No job starts on empty storage where it had data, unless its manifest or an operator has said so.

The manual's exceptions are finite work, node services, an image's `VOLUME`, and bundles that are meant to go away.
A host directory also holds nothing on a launched instance, or for a job that is meant to move.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.volume import Volume
from rmctl.resources.labels import OWNER_KIND_LABEL
from rmctl.resources.records.image_volumes import find_job
from rmctl.store.notifications import ResourceWritten
from tests.simulation.promises import DataLost
from tests.simulation.storage.data_laws import REPLACING
from tests.simulation.storage.replica_laws import LossAware
from tests.support.copies import FakeCopy

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent
    from tests.simulation.world import World


class KeptDataLaws(LossAware):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._expendable: set[str] = set()
        """The bundles whose latest manifest has given up their data."""
        self._kept: dict[str, FakeCopy] = {}
        """What a job last started on, by the storage's name, which begins with its bundle's."""
        self._homes: dict[str, str] = {}
        """The node on which a service has been seen running with a host directory, by the job's UID."""
        self._own_nodes: set[str] = set()
        self._bundles: dict[str, Bundle] = {}

    def notified(self, note: object) -> None:
        super().notified(note)
        if isinstance(note, ResourceWritten):
            self._follow_homes(note.resource)
        match note:
            case ResourceWritten(resource=Bundle() as bundle) if _gives_up_data(bundle):
                self._expendable.add(bundle.name)
                self._kept = {name: copy for name, copy in self._kept.items() if not name.startswith(f"{bundle.name}.")}
            case ResourceWritten(resource=Bundle() as bundle):
                self._expendable.discard(bundle.name)
            case ResourceWritten(resource=Volume() as volume):
                operation = volume.status.operation
                if operation is not None and operation.action in REPLACING:
                    self._kept.pop(volume.name, None)

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        if command.instance in self.written_off or command.spec.drill:
            return
        if (home := self._homes.get(command.job_uid)) is not None and command.spec.bundle not in self._expendable:
            self.world.counts["starts with a host directory"] += 1
            if home != agent.name:
                self.world.fail(DataLost(f"{command.job} starts on {agent.name}, but its host directory is on {home}"))
        is_promised = _is_service(command.spec) and command.spec.bundle not in self._expendable
        for name, storage in self._list_storage(agent, command):
            earlier = self._kept.get(name)
            if earlier is not None and earlier.writes:
                self.world.counts["starts on kept data"] += 1
                if earlier.writes.isdisjoint(storage.writes):
                    self.world.fail(DataLost(f"{command.job} starts on {agent.name} without its data in {name}"))
            if is_promised:
                self._kept[name] = storage

    def _follow_homes(self, resource: object) -> None:
        match resource:
            case Bundle():
                self._bundles[resource.name] = resource
            case Node() if resource.status.given_up or resource.deleting:
                self._own_nodes.discard(resource.name)
                self._homes = {uid: home for uid, home in self._homes.items() if home != resource.name}
            case Node() if resource.spec.provider == "agent":
                self._own_nodes.add(resource.name)
            case Job():
                self._follow_directories(resource)

    def _follow_directories(self, job: Job) -> None:
        """The promise begins once the server has heard from the instance: an unreported directory ties nothing."""
        spec = job.spec
        bundle = self._bundles.get(spec.bundle)
        is_meant_to_move = (
            spec.migration_strategy != "stopThenStart" or spec.requirements.on_runtime_failure == "preferSpare"
        )
        has_directory = spec.container is not None and bool(spec.container.writable_directories) and not spec.network
        if bundle is None or bundle.spec.resilience_policy or is_meant_to_move or spec.node or not has_directory:
            self._homes.pop(job.uid, None)
        elif job.status.phase == "running" and _is_service(spec) and job.status.node in self._own_nodes:
            self._homes.setdefault(job.uid, job.status.node)

    def _list_storage(self, agent: SimAgent, command: StartJob) -> Iterator[tuple[str, FakeCopy]]:
        """Yield what the machine is about to mount. A server that was set back may not know that a volume had data."""
        for mount in command.mounts.values():
            name = mount.copy.volume
            if find_job(name) is None and name not in self.world.data_laws.rewound:
                yield name, agent.machine.volumes.by_name[mount.copy.name]


def _gives_up_data(bundle: Bundle) -> bool:
    is_temporary = "deleteAfterSeconds" in bundle.document or OWNER_KIND_LABEL in bundle.labels
    return not bundle.document.get("persistentVolumes", not is_temporary)


def _is_service(spec: JobSpec) -> bool:
    is_finite = spec.runs_to_completion or spec.schedule is not None
    serves = spec.readiness or spec.liveness or spec.routed or spec.address
    is_one_shot = spec.requirements.on_runtime_failure == "drop" and not serves
    return not (is_finite or is_one_shot or spec.node_service)
