"""The bundle volumes on a simulated machine, which its agent reports and removes as the real one does."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from rmctl.api.agents.messages import JobDirectory
from rmctl.controllers.providers.agent_commands import StartJob

if TYPE_CHECKING:
    from tests.simulation.machine import Machine

HEARTBEATS_PER_CHECK = 4


@dataclass(frozen=True)
class VolumeCheck:
    """Stands for a heartbeat's `kept`. The server responds with a Forget for each volume that has been deleted."""

    volumes: tuple[JobDirectory, ...]


class SimVolumes:
    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._by_name: dict[tuple[str, str], JobDirectory] = {}

    def list_all(self) -> tuple[JobDirectory, ...]:
        return tuple(self._by_name.values())

    def prepare(self, command: StartJob) -> bool:
        """Create the volumes that a job mounts. Returns False while a deleted volume with the same name is in use."""
        replica = f"{command.spec.bundle}.{command.spec.role}"
        for name, volume_id in command.spec.volume_ids.items():
            known = self._by_name.get((replica, name))
            if known is not None and known.uid != volume_id and not self.remove(known.uid):
                return False
            self._by_name[replica, name] = JobDirectory(command.project, replica, volume_id, name)
        return True

    def remove(self, volume_id: str) -> bool:
        """Remove a volume unless it is in use, and return whether it is gone."""
        alive = (process for process in self._machine.processes.values() if process.alive)
        if any(volume_id in process.command.spec.volume_ids.values() for process in alive):
            return False
        for key in [key for key, volume in self._by_name.items() if volume.uid == volume_id]:
            del self._by_name[key]
            for laws in self._machine.world.feature_laws:
                laws.volume_removed(volume_id)
        return True
