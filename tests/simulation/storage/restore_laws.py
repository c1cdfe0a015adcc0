"""What a restored server owes to a fleet that has moved on, judged by the machines and the repository.

1. The copy that was in use is never retired or removed.
2. A job starts on all of that copy's writes or, if its machine is gone, on the repository's latest backup.
3. A volume with a policy is never offered only a reset.
4. A job runs twice only if the audit has said that it starts.
5. A machine that returns late stops no job whose data the operator has chosen.
6. A job without data keeps its process if its node has connected before the server is resumed.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from rmctl.controllers.providers.agent_commands import Command, StartJob
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.volume import Volume
from rmctl.resources.names import job_display_name
from rmctl.resources.status.health import health_of
from rmctl.store.notifications import ResourceWritten
from tests.simulation.laws import Laws
from tests.simulation.promises import DataLost, NotServing, RanTwice, WrongStop
from tests.simulation.watcher import Watcher
from tests.support.copies import FakeCopy

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent
    from tests.simulation.model.machine import Process
    from tests.simulation.world import World


class ForgetfulWatcher(Watcher):
    """Leaves out the watcher's own invariants, which assume that the store never goes back."""

    def follow(self, notifications: Sequence[object]) -> None:
        for laws in self._world.feature_laws:
            laws.committed(notifications)

    def sent(self, command: Command) -> None:
        pass

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        pass


class RestoreLaws(Laws):
    """`survivor` is the copy that was in use, unless its machine was lost with the server."""

    def __init__(self, world: World, survivor: FakeCopy | None, snapshot_at: float) -> None:
        super().__init__(world)
        self.announced = ""
        self.is_data_chosen = False
        self.kept: list[Process] = []
        self._survivor = survivor
        self._acceptable = self._list_latest_backups(snapshot_at) if survivor is None else [survivor.writes]

    def _list_latest_backups(self, snapshot_at: float) -> list[frozenset[int]]:
        """Without a backup since its snapshot, the server knows best which origin is the volume's."""
        backups = [pair for repository in self.world.storage.snapshots.values() for pair in repository]
        if backups and backups[-1][0].at > snapshot_at:
            return [backups[-1][1]]
        return list({backup.host: writes for backup, writes in backups}.values()) or [frozenset()]

    def committed(self, notes: Sequence[object]) -> None:
        if self._survivor is not None and self._survivor.state == "retired":
            self.world.fail(DataLost(f"the copy of {self._survivor.ref.volume} that was in use has been retired"))
        for process in self.kept:
            if process.facts.cause == "stopped":
                self.world.fail(WrongStop(f"{process.facts.job} was stopped, although it ran the recorded spec"))
        for note in notes:
            if isinstance(note, ResourceWritten) and isinstance(volume := note.resource, Volume):
                message = volume.status.conditions[0].message
                if self.is_data_chosen and volume.status.unclaimed:
                    text = f"{volume.ref} stops its jobs for a late copy, although its data was chosen"
                    self.world.fail(WrongStop(text))
                if "volume reset" in message and "volume restore" not in message:
                    self.world.fail(f"{volume.ref} has a backup policy, but is offered only a reset")

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        for mount in command.mounts.values():
            writes = agent.machine.volumes.by_name[mount.copy.name].writes
            if not any(expected <= writes for expected in self._acceptable):
                source = "the latest backup" if self._survivor is None else "the copy that was in use"
                self.world.fail(DataLost(f"{command.job} starts without writes that are in {source}"))
        if any(process.facts.uid == command.job_uid for process in self.world.processes()):
            self.world.counts["announced second instances"] += 1
            if command.mounts or job_display_name(command.job) not in self.announced:
                self.world.fail(RanTwice(f"{command.job} runs twice, on a volume or unannounced"))


def not_recovered(resources: Iterable[Volume | Job]) -> NotServing:
    return NotServing("; ".join(f"{resource.ref}: {health_of(resource).message}" for resource in resources))
