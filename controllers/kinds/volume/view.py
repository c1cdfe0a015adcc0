"""The state that a volume reconcile reads."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

from rmctl.controllers.fleet.node_loss import fenced, is_unconfirmed
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.volumes.lookup import (
    Site,
    is_interruptible,
    list_neighbors,
    list_users,
    retired_days,
    wants_to_run,
)
from rmctl.controllers.kinds.volume import drill_job
from rmctl.controllers.kinds.volume.clearance import Clearance, read_clearance
from rmctl.controllers.kinds.volume.targets import TargetNode, choose_target
from rmctl.placement import CONTAINER
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.volume import Copy, Operation, Volume
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.clock_jump import ClockJump
from rmctl.resources.records.copies import RESTIC, CopyReport
from rmctl.resources.records.effect import CANCELLED, EffectRecord
from rmctl.resources.records.effect_kinds import INSTANCE_STARTS
from rmctl.store.auth.secrets import PasswordPeriod

MAX_READING_NODES = 3


class LostVolume(NamedTuple):
    volume: Volume
    users: Sequence[Job]
    site: Site


@dataclass(frozen=True)
class VolumeView:
    epoch: int
    """0, or the Unix time of the server's last restore."""
    snapshot_at: float
    """When the restored records end. Read only while the volume is catching up."""
    reading_nodes: Sequence[Site]
    """The nodes that could read the repository for that, best first."""
    stale_node: str | None
    """A node that has yet to report to the restored server, and may have the data. Read only if that is missing."""
    lost_with: Sequence[LostVolume]
    """The other lost volumes without which no user can start. Read only for `restoreAfterSeconds`."""
    users: Sequence[Job]
    """The jobs that name the volume, including those that are being deleted."""
    neighbors: Sequence[Job]
    """The jobs that are co-located with a user."""
    claim: str
    """The claim of the job or bundle that the volume is named after. Empty if there is none."""
    is_claim_ending: bool
    """Whether that job or bundle is being deleted."""
    is_kept: bool
    """Whether that bundle has `persistentVolumes: true`, or a job mounts the volume with `use`."""
    bundle: Bundle | None
    is_on_interruptible_node: bool
    """Read only until the volume's lifetime has first been decided."""
    sites: Mapping[str, Site]
    reports: Mapping[tuple[str, str], CopyReport]
    """The copies that the nodes report, by node and engine name."""
    starts: Sequence[EffectRecord]
    """The users' start commands that may have created the current copy. Read only until it is known to exist, or,
    for an image's `VOLUME`, to have been opened."""
    effects: Mapping[str, EffectRecord]
    retired_seconds: float
    was_job_deleted: bool
    """For an image's `VOLUME` without users, whether this server has recently removed its job."""
    clock_jump: ClockJump | None
    shares: Mapping[str, Operation | None]
    """The operation as each of the other volumes in its group has it, by name. None if that volume was deleted."""
    target: TargetNode | None
    """Set while the operation needs a node, and before a move stops its users or switches."""
    clearance: Clearance
    """Whether the backup or move that is about to stop jobs may do so."""
    drill_jobs: Sequence[Job]
    drill_instances: Sequence[Instance]
    drill_target: TargetNode | None
    """Set while a drill is due or needs a node."""
    password_periods: Mapping[str, PasswordPeriod]
    may_have_writers: bool
    """Whether the current copy is on a lost node, on which an instance of a user may still be running."""

    def report_of(self, copy: Copy) -> CopyReport | None:
        return self.reports.get((copy.node, copy.name))


def observe(volume: Volume, reader: FleetReader) -> VolumeView:
    status, users = volume.status, list_users(volume.ref, reader)
    operation, reports = status.operation, reader.copy_reports(volume.ref)
    shares = {} if operation is None else _read_shares(volume, operation, reader)
    target = None
    phases = ("pending", "filled", "copied") if operation is not None and operation.action == "move" else ("pending",)
    drill_jobs, drill_target = reader.owned(Job, volume.uid), drill_job.read_target(volume, users, reader)
    if operation is not None and drill_target is not None:
        target = drill_target
    elif operation is not None and operation.phase in phases and not operation.error:
        target = choose_target(volume, operation, shares, reader)
    names = {copy.node for copy in status.copies} | {node for node, _ in reports} | {job.status.node for job in users}
    names |= {chosen.node for chosen in (operation, target) if chosen is not None}
    sites = {name: Site.read(name, reader) for name in filter(None, names)}
    bundle = reader.by_name(Bundle, volume.name.partition(".")[0], volume.project)
    claim, is_claim_ending = _read_claim(volume, bundle, reader)
    home = None if status.current is None else sites[status.current.node]
    epoch = reader.epoch()
    catch_up = status.in_epoch(epoch).catch_up
    must_read = catch_up is not None and (catch_up.is_unread or catch_up.url != (volume.repository or ""))
    is_missing = home is not None and (
        home.is_lost or all(node != home.name for node, _ in reports) or status.state == "Lost"
    )
    may_restore = home is not None and home.is_lost and volume.spec.restore_after_seconds is not None
    policy = volume.spec.backup
    return VolumeView(
        epoch=epoch,
        snapshot_at=0.0 if catch_up is None else reader.snapshot_time(),
        reading_nodes=_list_reading_nodes(volume, users, reader) if must_read else (),
        stale_node=_find_stale_node(users, reader) if catch_up is not None and is_missing else None,
        lost_with=tuple(_read_lost_with(volume, users, reader)) if may_restore else (),
        users=users,
        neighbors=[job for user in users for job in list_neighbors(user, reader)],
        claim=claim,
        is_claim_ending=is_claim_ending,
        is_kept=(bool(claim) and bundle is not None and bundle.spec.persistent_volumes is True)
        or any(volume.name in job.spec.used_volumes.values() for job in users),
        bundle=bundle,
        is_on_interruptible_node=status.default_persistence is None
        and home is not None
        and is_interruptible(home.name, reader),
        sites=sites,
        reports={(node, report.copy.name): report for node, report in reports if sites[node].has_reported},
        starts=tuple(_creating_starts(volume, users, reader)),
        effects={record.key: record for record in reader.effects(volume.uid)},
        was_job_deleted=not users and _was_job_deleted(volume, reader),
        retired_seconds=retired_days(None if home is None else home.name, reader) * 86_400,
        clock_jump=reader.clock_jump,
        shares=shares,
        target=target,
        clearance=read_clearance(volume, users, reader),
        drill_jobs=drill_jobs,
        drill_instances=[row for job in drill_jobs for row in reader.instances(uid=job.uid)],
        drill_target=drill_target,
        password_periods={} if policy is None else reader.password_periods(volume.project, policy.secret),
        may_have_writers=home is not None and home.is_lost and any(_may_be_writing(job, home, reader) for job in users),
    )


def _list_reading_nodes(volume: Volume, users: Sequence[Job], reader: FleetReader) -> list[Site]:
    """Such a node receives the password, so it must be in a pool of the volume's users or copies, if there is any."""
    homes = list(filter(None, (reader.by_name(Node, copy.node) for copy in volume.status.copies)))
    pools = {job.spec.pool for job in users} | {node.spec.pool for node in homes}
    names = (node.name for node in (*homes, *reader.nodes(None)) if not pools or node.spec.pool in pools)
    sites = (Site.read(name, reader) for name in dict.fromkeys((volume.node, *names)) if name is not None)
    able = (site for site in sites if site.connected and not site.is_too_old and {RESTIC, CONTAINER} <= site.drivers)
    return list(islice(able, MAX_READING_NODES))


def _find_stale_node(users: Sequence[Job], reader: FleetReader) -> str | None:
    pools = sorted({job.spec.pool for job in users})
    sites = (Site.read(node.name, reader) for pool in pools for node in reader.nodes(pool))
    return next((site.name for site in sites if site.is_stale and not site.is_lost), None)


def _read_lost_with(volume: Volume, users: Sequence[Job], reader: FleetReader) -> Iterator[LostVolume]:
    needs = [
        {name for job in (user, *list_neighbors(user, reader)) for name in job.spec.volumes.values()}
        for user in filter(wants_to_run, users)
    ]
    for name in sorted(set.intersection(*needs) - {volume.name}) if needs else ():
        other = reader.by_name(Volume, name, volume.project)
        if other is not None and other.node is not None:
            site = Site.read(other.node, reader)
            if site.is_lost and (other.is_persistent or not site.abandoned):  # scoped data is left behind
                yield LostVolume(other, list_users(other.ref, reader), site)


def _read_shares(volume: Volume, operation: Operation, reader: FleetReader) -> dict[str, Operation | None]:
    others = {name: reader.by_name(Volume, name, volume.project) for name in operation.group if name != volume.name}
    return {
        name: None if other is None else other.status.find_operation(operation.id) for name, other in others.items()
    }


def _read_claim(volume: Volume, bundle: Bundle | None, reader: FleetReader) -> tuple[str, bool]:
    match volume.name.split("."):
        case [_, role, mount] if bundle is not None:
            data = bundle.status.data.get(role)
            return "" if data is None else data.volumes.get(mount, ""), bundle.deleting
        case [*owner, _] if len(owner) == 3 and (job := reader.by_name(Job, ".".join(owner), volume.project)):
            return job.uid, job.deleting
        case _:
            return "", False


def _creating_starts(volume: Volume, users: Sequence[Job], reader: FleetReader) -> Iterator[EffectRecord]:
    copy = volume.status.current
    if copy is None or (copy.created and not (volume.image_job and not copy.claim)):
        return
    for record in (record for job in users for record in reader.effects(job.uid)):
        may_have_arrived = record.state != "rejected" or (record.code == CANCELLED and record.attempts > 0)
        if may_have_arrived and any(mount["id"] == copy.id for mount in record.request.get("mounts", {}).values()):
            yield record


def _may_be_writing(job: Job, site: Site, reader: FleetReader) -> bool:
    """Return True if an instance of the job may still be running on a lost node."""
    records = (record for record in reader.effects(job.uid) if record.kind in INSTANCE_STARTS)
    starts = {record.request["instance"]: record for record in records if record.target == site.name}
    rows = {row.id: row for row in reader.instances(uid=job.uid) if row.node == site.name}
    heard_at = 0.0 if (facts := reader.facts(site.name)) is None else facts.last_heartbeat
    reported = (starts.get(row.id) for row in rows.values() if row.alive)
    unreported = (start for name, start in starts.items() if name not in rows and is_unconfirmed(start, heard_at))
    return not site.abandoned and not all(map(fenced, (*reported, *unreported)))


def _was_job_deleted(volume: Volume, reader: FleetReader) -> bool:
    job = volume.image_job
    return job is not None and reader.find_deleted(Ref("job", job, volume.project)) is not None
