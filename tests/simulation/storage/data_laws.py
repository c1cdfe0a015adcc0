"""The invariants of volumes, which hold in every profile.

1. An acknowledged write stays in some copy, unless it was deleted by name or its scoped copy has expired.
2. A job starts on all earlier writes to a persistent volume, unless its data was replaced on request; and never on a
   retired copy.
3. Two copies of a persistent volume are never open at once, unless a node was written off.
4. A backup has every write that was made before the time that it is reported with.
5. `restoreAfterSeconds` rolls data back only for a job that should run, and never under a running instance.
6. Once faults stop, every operation ends and holds no user.
7. The volumes of a bundle's restore all switch, or none does, and no job runs on a replaced copy once one has.
8. A job that starts on the same node again finds its writes to an image's `VOLUME`, unless the node was written off.
9. A volume that has a backup of its own is neither restored from another fleet's, nor proven by it.
10. Once a repository is in use, a scheduled backup counts only if it is in that repository.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources import conditions
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.volume import Backup, Operation, Volume
from rmctl.resources.names import job_display_name
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.image_volumes import find_job
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import ResourceWritten
from tests.simulation.promises import DataLost
from tests.simulation.storage.replica_laws import LossAware
from tests.support.copies import FakeCopy

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent
    from tests.simulation.world import World

REPLACING = ("restore", "import", "reset", "adopt")


class DataLaws(LossAware):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.has_operator_acted = False
        self.persistent: set[str] = set()
        """The volumes that the workload has asked to keep."""
        self.deleted: set[str] = set()
        """The IDs of the copies that the workload has deleted by name."""
        self.rewound: set[str] = set()
        """The volumes whose status has been set back, as by a restore of the server."""
        self.volumes: dict[str, Volume] = {}
        self._writes: list[tuple[FakeCopy, float]] = []
        self._expired: set[str] = set()
        self._stopped_users: set[str] = set()
        """The volumes for which an operation has stopped jobs. A rewound status no longer says so."""
        self._group_outcomes: dict[str, bool] = {}
        """Whether the first volume to finish a bundle's restore had switched, by operation."""
        self._image_copies: dict[tuple[str, str], tuple[str, FakeCopy, str]] = {}
        """The node, copy and instance of the last start, by job UID and volume."""
        self._latest: dict[str, FakeCopy] = {}
        """The copy on which a job last started, by volume. Unset once the data has been replaced on request."""

    def next_write(self, copy: FakeCopy) -> int:
        self._writes.append((copy, self.world.scheduler.now))
        return len(self._writes) - 1

    def rewind(self, name: str) -> None:
        self.rewound.add(name)
        self._latest.pop(name, None)

    def notified(self, note: object) -> None:
        super().notified(note)
        if not (isinstance(note, ResourceWritten) and isinstance(volume := note.resource, Volume)):
            return
        self.volumes[volume.name] = volume
        if any(past and past.stopped_at for past in (volume.status.operation, *volume.status.finished)):
            self._stopped_users.add(volume.uid)
        if isinstance(note.before, Volume):
            self._changed(note.before, volume)

    def _changed(self, before: Volume, volume: Volume) -> None:
        self._check_last_backup(volume)
        for copy in volume.status.copies:
            old = before.status.find_copy(copy.id)
            if copy.state == "removing" and old is not None and (old.expires_at or copy.since + 1) <= copy.since:
                self._expired.add(copy.id)
        operation, previous = volume.status.operation, before.status.operation
        is_switch = operation is not None and operation.switched_at and not (previous and previous.switched_at)
        if is_switch and operation is not None and operation.action != "move":
            self._latest.pop(volume.name, None)
        if is_switch:
            self.world.counts["switches of copies"] += 1
        if is_switch and operation is not None and operation.action == "restore" and operation.group:
            self._note_group_switch(before, operation)
        if operation is not None and previous is None:
            self.world.counts["volume operations"] += operation.action != "backup"
            if operation.automatic and operation.action == "restore":
                self._check_automatic_restore(volume)
        done = (
            volume.status.finished[0]
            if volume.status.finished[:1] != before.status.finished[:1] and volume.status.finished
            else None
        )
        if (reading := done or operation) is not None and reading.snapshot == "latest":
            self._check_origin(before, reading)
        if done is not None and done.action == "backup" and done.backup is not None:
            self._check_backup(volume, done.backup, done.copy_id)
            is_in_use = before.status.repository is not None and before.status.repository.state == "inUse"
            last, copy = before.status.last_backup, before.status.current
            has_moved = last is None or copy is None or copy.since > last.at  # the directory may be the old node's
            is_stray = (done.backup.repository, done.backup.id) in self.world.storage.strays
            if done.automatic and is_in_use and is_stray and not has_moved:
                self.world.fail(DataLost(f"a scheduled backup of {volume.ref} has gone to the node's own disk"))
        if done is not None and done.action == "restore" and done.group and self.rewound.isdisjoint(done.group):
            has_switched = done.switched_at is not None
            if self._group_outcomes.setdefault(done.id, has_switched) != has_switched:
                text = f"only some of {', '.join(done.group)} have switched to their restored copies"
                self.world.fail(DataLost(text))

    def _check_last_backup(self, volume: Volume) -> None:
        last, shown = volume.status.last_backup, volume.status.repository
        if last is None or shown is None or not shown.url:
            return
        if all(snapshot.id != last.id for snapshot, _ in self.world.storage.snapshots.get(shown.url, ())):
            self.world.fail(DataLost(f"{volume.ref} reports a last backup that {shown.url} does not hold"))

    def _check_origin(self, before: Volume, operation: Operation) -> None:
        storage, last = self.world.storage, before.status.last_backup
        if not storage.other_fleet or last is None or operation.backup is None or before.name in self.rewound:
            return
        snapshots = storage.snapshots.get(operation.backup.repository or "", ())
        foreign = {snapshot.id for snapshot, _ in snapshots if snapshot.host == storage.other_fleet}
        if operation.backup.id in foreign and last.id not in foreign:
            self.world.fail(DataLost(f"the {operation.action} of {before.ref} uses the backup of another fleet"))

    def _note_group_switch(self, before: Volume, operation: Operation) -> None:
        self.world.counts["switches in a bundle's restore"] += 1
        members = {name: self.volumes[name] for name in operation.group} | {before.name: before}
        for name, member in members.items() if self.rewound.isdisjoint(members) else ():
            share = member.status.find_operation(operation.id)
            if share is not None and share.switched_at is None and (old := member.status.current) is not None:
                node = self.world.find_node(old.node)
                users = () if node is None else node.machine.volumes.list_users(old.name)
                if any(user.running and user.facts.id not in self.written_off for user in users):
                    text = f"{before.name} has been restored while a job is running on the old data of {name}"
                    self.world.fail(DataLost(text))

    def _check_automatic_restore(self, volume: Volume) -> None:
        self.world.counts["automatic restores"] += 1
        jobs = [job for job in self.world.watcher.jobs.values() if volume.name in job.spec.volumes.values()]
        if not any(job.spec.active for job in jobs):
            self.world.fail(DataLost(f"{volume.ref} is restored automatically, although its jobs are stopped"))
        for process in self.world.processes():
            is_user = any(mount.copy.volume == volume.name for mount in process.command.mounts.values())
            is_declared_lost = process.facts.node in self.world.client.abandoned
            if is_user and not process.command.spec.drill and not process.fenced and not is_declared_lost:
                text = f"{volume.ref} is restored automatically, but {process.facts.job} keeps writing to it"
                self.world.fail(DataLost(text))

    def _check_backup(self, volume: Volume, backup: Backup, copy_id: str | None) -> None:
        self.world.counts["backups"] += 1
        snapshots = self.world.storage.snapshots[backup.repository or ""]
        saved = next(writes for snapshot, writes in snapshots if snapshot.id == backup.id)
        earlier = {
            number for number, (copy, at) in enumerate(self._writes) if copy.ref.id == copy_id and at < backup.at
        }
        if earlier - saved and not self.world.counts["jumps"]:
            text = f"the backup of {volume.ref} lacks writes from before the time that it is reported with"
            self.world.fail(DataLost(text))

    def removed(self, copy: FakeCopy) -> None:
        self.world.counts["copies removed"] += 1
        others = (other.writes for node in self.world.nodes for other in node.machine.volumes.by_name.values())
        has_expired = copy.ref.id in self._expired and copy.ref.volume not in self.persistent
        is_excused = has_expired or copy.ref.id in self.deleted or not copy.opened
        if not is_excused and (lost := copy.writes.difference(*others)):
            self.world.fail(DataLost(f"{len(lost)} writes to {copy.ref.volume} were removed with their last copy"))

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        for mount in () if command.instance in self.written_off or command.spec.drill else command.mounts.values():
            name, copy = mount.copy.volume, agent.machine.volumes.by_name[mount.copy.name]
            if find_job(name) is not None:
                self._check_image_copy(agent, command, copy)
                continue
            listed = self.volumes[name].status.find_copy(copy.ref.id)
            if listed is not None and listed.state == "retired" and name not in self.rewound:
                self.world.fail(DataLost(f"{command.job} starts on a retired copy of {name}"))
            if name in self.persistent:
                is_unaware = mount.create and name in self.rewound
                if (missing := self._latest.get(name, copy).writes - copy.writes) and not is_unaware:
                    self.world.fail(DataLost(f"{command.job} starts without {len(missing)} writes to {name}"))
                self._latest[name] = copy
                self._check_single_copy(command, copy)

    def _check_image_copy(self, agent: SimAgent, command: StartJob, copy: FakeCopy) -> None:
        self.world.counts["starts on an image's VOLUME"] += 1
        key = command.job_uid, copy.ref.volume
        node, last, instance = self._image_copies.get(key, ("", copy, ""))
        self._image_copies[key] = agent.name, copy, command.instance
        is_excused = instance in self.written_off or node in self.world.client.abandoned
        is_there = node == agent.name and last.ref.name in agent.machine.volumes.by_name
        if is_there and not is_excused and (missing := last.writes - copy.writes):
            text = f"{command.job} starts again on {node} without {len(missing)} writes to {copy.ref.volume}"
            self.world.fail(DataLost(text))

    def _check_single_copy(self, command: StartJob, copy: FakeCopy) -> None:
        for node in self.world.nodes:
            for other in node.machine.volumes.by_name.values():
                users = (user for user in node.machine.volumes.list_users(other.ref.name) if user.running)
                is_rival = (
                    other is not copy
                    and not other.ref.is_temporary
                    and other.ref.volume == copy.ref.volume not in self.rewound
                )
                if is_rival and any(user.facts.id not in self.written_off for user in users):
                    text = f"{command.job} opens {copy.ref.volume} while another copy is open on {node.name}"
                    self.world.fail(DataLost(text))

    def _volumes_of(self, job: Job) -> list[Volume]:
        """Return the volumes of the job, and of the jobs that share its node."""
        replica = (each for each in self.world.watcher.jobs.values() if each.owner == job.owner)
        group = (
            each
            for each in replica
            if each.spec.role == job.spec.role
            and (each.uid == job.uid or each.spec.job_name in job.spec.co_locate_with)
        )
        names = [name for each in group for name in (*each.spec.volumes.values(), *each.status.volumes)]
        return [self.volumes[name] for name in names if name in self.volumes]

    def follows_a_move(self, job: Job) -> bool:
        """Whether a volume on the job's node is moving, which takes all co-located jobs along at the same time."""
        return any(each.status.operation and each.status.operation.action == "move" for each in self._volumes_of(job))

    def may_stop_last(self, job: Job) -> bool:
        """Whether a volume move, or a backup on request, is in progress. Neither waits for a peer to be ready."""
        operations = filter(None, (volume.status.operation for volume in self._volumes_of(job)))
        return any(each.action == "move" or (each.action == "backup" and not each.automatic) for each in operations)

    def is_data_replaced(self, job: Job) -> bool:
        """Whether a restore, reset, adoption or unclaimed copy takes the job's data away, which no rule holds off."""
        statuses = [volume.status for volume in self._volumes_of(job)]
        return any(each.unclaimed or (each.operation and each.operation.action in REPLACING) for each in statuses)

    def has_stopped(self, allocation: Allocation) -> bool:
        """Whether an operation has stopped the allocation's job, for a volume that is on the allocation's node."""
        job = self.world.watcher.jobs.get(allocation.uid)
        volumes = [] if job is None else self._volumes_of(job)
        used = (volume.status for volume in volumes if volume.uid in self._stopped_users)
        return any(status.current and status.current.node == allocation.node for status in used)

    def explains(self, job: Job) -> bool:
        """Only an administrator can resolve volumes that are lost, unclaimed or on different nodes."""
        if self.has_operator_acted and not self._lacks_capacity():
            return False
        volumes = [volume for volume in self.volumes.values() if volume.status.unclaimed or not volume.image_job]
        ready = conditions.find(job.status.conditions, "Ready")
        is_waiting = ready is not None and ("volume/" in ready.message or ready.reason in ("WaitingForVolume", "NoFit"))
        is_split = len({volume.node for volume in volumes} - {None}) > 1
        return is_waiting and (is_split or any(volume.status.state in ("Lost", "Unclaimed") for volume in volumes))

    def _lacks_capacity(self) -> bool:
        """The operator was told to add capacity for a lost volume, which the workload does not do."""
        lost = (volume.status for volume in self.volumes.values() if volume.status.state == "Lost")
        errors = (operation.error or "" for status in lost for operation in status.finished)
        return any("add a node or a hot spare" in error for error in errors)

    def awaits_blocked_update(self, volume: Volume) -> bool:
        """A backup or a move waits for an update that is halted or cannot start, which other laws must explain."""
        group = (each for each in self.volumes.values() if each.name in volume.status.operation.group)
        names = {name for each in (volume, *group) for name in each.status.users}
        jobs = self.world.watcher.jobs.values()
        users = [job for job in jobs if job_display_name(job.name) in names]
        if volume.status.operation.action == "move":
            users += [
                job
                for job in jobs
                if any(job.owner == user.owner and user.spec.is_colocated_with(job.spec) for user in users)
            ]
        deferrals = [job.status.deferred for job in users if job.status.deferred]
        is_blocked = any(each.halted or each.reason in ("NoFit", "DependencyFailed") for each in deferrals)
        return is_blocked and volume.status.operation.action in ("backup", "move") and not volume.status.hold

    def leftovers(self, tx: Tx) -> Iterator[str]:
        listed = set()
        for volume in resources.list_all(tx, "volume"):
            status = volume.status
            listed |= {(copy.node, copy.name) for copy in status.copies}
            if status.operation is not None and not self.awaits_blocked_update(volume):
                yield f"the {status.operation.action} of {volume.ref} is still {status.operation.phase}"
            if not status.unclaimed and (
                status.hold or (status.state != "Lost" and any(c.sealed for c in status.copies))
            ):
                yield f"{volume.ref} still holds its users"
            for copy in status.copies:
                is_owned = status.operation is not None and status.operation.copy_id == copy.id  # judged above
                if copy.state in ("filling", "moved", "removing") and copy.node in self._connected() and not is_owned:
                    yield f"copy {copy.id} of {volume.ref} is still {copy.state}"
        for node in (node for node in self.world.nodes if node.name in self._connected()):
            unlisted = (name for name in node.machine.volumes.by_name if (node.name, name) not in listed)
            yield from (f"no volume lists {name} on {node.name}" for name in unlisted)

    def _connected(self) -> set[str]:
        return {node.name for node in self.world.nodes if node.connected_at is not None}
