"""The copies on a simulated machine, to which its running jobs keep writing."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources.records.copies import CopyReport
from rmctl.resources.records.image_volumes import report_key
from tests.support.copies import FakeCopies

if TYPE_CHECKING:
    from tests.simulation.model.machine import Machine, Process


@dataclass(frozen=True)
class CopyList:
    """Stands for a heartbeat's `copies`."""

    reports: tuple[CopyReport, ...]


@dataclass(frozen=True)
class DataReport:
    """Stands for a heartbeat's `image_files`."""

    has_data: dict[str, bool]


class SimVolumes(FakeCopies):
    def __init__(self, machine: Machine) -> None:
        world = machine.world
        super().__init__(world.storage, self._is_open, machine.now, lambda copy: world.data_laws.removed(copy))
        self._machine = machine
        self.has_data: dict[str, bool] = {}

    def list_users(self, name: str) -> list[Process]:
        alive = (process for process in self._machine.processes.values() if process.alive)
        return [user for user in alive if any(mount.copy.name == name for mount in user.command.mounts.values())]

    def _is_open(self, name: str) -> bool:
        return bool(self.list_users(name))

    def write(self, command: StartJob) -> None:
        if (container := command.spec.container) is not None:
            points = (point for point, source in container.volumes.items() if source in container.writable_directories)
            self.has_data = self.has_data | {report_key(command.project, command.job, point): True for point in points}
        for mount in command.mounts.values():
            copy = self.by_name[mount.copy.name]
            copy.writes |= {self._machine.world.data_laws.next_write(copy)}

    def let_jobs_write(self) -> None:
        for process in self._machine.alive():
            self.write(process.command)
