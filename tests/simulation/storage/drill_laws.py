"""The invariants of restore drills.

1. A drill's job mounts nothing but its temporary copy, and has no ports, devices or peers on a network. No other job
   mounts that copy.
2. A backup is reported as proven only if the command has succeeded in a process that had all of the backup's writes.
3. Once faults stop, no job, process or copy of a drill is left.
4. A backup without files is not proven if the live volume had files, unless the drill says that this is unknown.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from typing import TYPE_CHECKING

from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources.kinds.volume import Volume
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import ResourceWritten
from tests.simulation.laws import Laws
from tests.simulation.promises import DataLost, FalseGreen, LimitPassed

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent


class DrillLaws(Laws):
    @cached_property
    def _had_files(self) -> dict[str, bool]:
        """Whether the live copy had any writes when each drill began."""
        return {}

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        spec, temporary = command.spec, [mount.copy.is_temporary for mount in command.mounts.values()]
        if spec.drill is None:
            if any(temporary):
                self.world.fail(DataLost(f"{command.job} starts on the copy of a drill"))
            return
        self.world.counts["drill starts"] += 1
        if temporary != [True]:
            text = f"{command.job} is a drill, but mounts {[m.copy.name for m in command.mounts.values()]}"
            self.world.fail(DataLost(text))
        if spec.requirements.host_ports or command.devices or spec.host_names or spec.floating_ip:
            self.world.fail(LimitPassed(f"{command.job} is a drill, but is not isolated"))

    def notified(self, note: object) -> None:
        if not (isinstance(note, ResourceWritten) and isinstance(volume := note.resource, Volume)):
            return
        operation, current = volume.status.operation, volume.status.current
        if operation is not None and operation.drill is not None and current is not None:
            node = self.world.find_node(current.node)
            live = None if node is None else node.machine.volumes.by_name.get(current.name)
            self._had_files.setdefault(operation.id, live is not None and bool(live.writes))
        done = volume.status.finished[:1]
        if not isinstance(note.before, Volume) or done == note.before.status.finished[:1]:
            return
        for drill in (past for past in done if past.drill is not None):
            self.world.counts[f"drills {drill.phase}"] += 1
            if drill.phase != "done":
                continue
            snapshots = self.world.storage.snapshots[drill.backup.repository]
            saved = next(writes for snapshot, writes in snapshots if snapshot.id == drill.backup.id)
            checked = self.world.storage.checked.get(drill.copy_id)
            if checked is None or saved - checked:
                text = f"a backup of {volume.ref} counts as proven, but no command has succeeded on its data"
                self.world.fail(FalseGreen(text))
            if not saved and self._had_files.get(drill.id) and "not known" not in drill.warning:
                self.world.fail(FalseGreen(f"a backup without files counts as proven, although {volume.ref} has files"))

    def leftovers(self, tx: Tx) -> Iterator[str]:
        yield from (f"{job.ref} is left from a drill" for job in self.world.watcher.jobs.values() if job.spec.drill)
        for node in (node for node in self.world.nodes if node.connected_at is not None):
            temporary = (name for name, copy in node.machine.volumes.by_name.items() if copy.ref.is_temporary)
            yield from (f"{name} is left on {node.name}" for name in temporary)
