"""No job starts on empty storage where it had data, unless its manifest or an operator has said so.

The manual's exceptions are finite work, node services, an image's `VOLUME`, and bundles that are meant to go away.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import JobSpec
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

    def notified(self, note: object) -> None:
        super().notified(note)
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
        is_promised = _is_service(command.spec) and command.spec.bundle not in self._expendable
        for name, storage in self._list_storage(agent, command):
            earlier = self._kept.get(name)
            if earlier is not None and earlier.writes:
                self.world.counts["starts on kept data"] += 1
                if earlier.writes.isdisjoint(storage.writes):
                    self.world.fail(DataLost(f"{command.job} starts on {agent.name} without its data in {name}"))
            if is_promised:
                self._kept[name] = storage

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
    is_finite = spec.runs_to_completion or spec.schedule is not None or spec.requirements.on_runtime_failure == "drop"
    return not (is_finite or spec.node_service)
