"""The copies on a simulated machine, to which its running jobs keep writing."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources.records.copies import CopyReport
from tests.support.copies import FakeCopies

if TYPE_CHECKING:
    from tests.simulation.model.machine import Machine, Process


@dataclass(frozen=True)
class CopyList:
    """Stands for a heartbeat's `copies`."""

    reports: tuple[CopyReport, ...]


class SimVolumes(FakeCopies):
    def __init__(self, machine: Machine) -> None:
        world = machine.world
        super().__init__(world.storage, self._is_open, machine.now, lambda copy: world.data_laws.removed(copy))
        self._machine = machine

    def list_users(self, name: str) -> list[Process]:
        alive = (process for process in self._machine.processes.values() if process.alive)
        return [user for user in alive if any(mount.copy.name == name for mount in user.command.mounts.values())]

    def _is_open(self, name: str) -> bool:
        return bool(self.list_users(name))

    def write(self, command: StartJob) -> None:
        for mount in command.mounts.values():
            copy = self.by_name[mount.copy.name]
            copy.writes |= {self._machine.world.data_laws.next_write(copy)}

    def let_jobs_write(self) -> None:
        for process in self._machine.alive():
            self.write(process.command)
