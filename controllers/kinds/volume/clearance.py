"""Asks the disruption rules whether a backup or a move may stop a volume's jobs.

The volume writes the jobs' permits in the commit in which it holds them. If each job took its own permit later, several
volumes could pass the rules on the same free permit.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.volumes.lookup import VolumeGroup
from rmctl.controllers.workloads.address_users import read_budget
from rmctl.controllers.workloads.disruption import policy as disruption
from rmctl.controllers.workloads.disruption.policy import Proceed, Request, Wait
from rmctl.resources.instants import earliest
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.volume import Volume
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.reasons import PROTECTED
from rmctl.resources.resource import ManagedResource
from rmctl.store import events, queue, resources
from rmctl.store.db.transaction import Tx


@dataclass(frozen=True)
class GrantPermit:
    """Give a job the permit under which it stops for its volume."""

    ref: Ref
    grant: disruption.Grant

    def apply(self, tx: Tx, _owner: ManagedResource[Any, Any]) -> None:
        job = resources.get(tx, self.ref)
        assert isinstance(job, Job)
        resources.replace_status(tx, job, updated(job.status, disruption=self.grant.permit))
        queue.enqueue(tx, self.ref)
        for warning in self.grant.warnings:
            events.add(tx, self.ref, job.uid, warning)


class Clearance(NamedTuple):
    """What the stop has to wait for, or else the permits that it takes."""

    wait: Wait | None = None
    grants: tuple[GrantPermit, ...] = ()

    @property
    def is_blocked(self) -> bool:
        """Whether the wait may last indefinitely."""
        return self.wait is not None and not self.wait.is_brief

    def describe(self) -> str:
        return "" if self.wait is None else disruption.explain(self.wait, "restart")


def read_clearance(volume: Volume, users: Sequence[Job], reader: FleetReader) -> Clearance:
    """Return the rules' answer if the volume is about to stop jobs, and otherwise an empty clearance."""
    operation, failure = volume.status.operation, volume.status.backup_failure
    due = earliest((volume.status.next_backup_at, None if failure is None else failure.retry_at))
    if volume.status.repository is not None and volume.status.repository.state == "empty" and not is_in_use(users):
        due = reader.now
    if operation is None:
        is_due = due is not None and due <= reader.now and backup_stops_users(volume, users)
        return _ask(users, Request("scheduledBackup"), reader) if is_due else Clearance()
    is_about_to_switch = (operation.action, operation.phase) == ("move", "copied")
    if operation.phase != "filled" and not is_about_to_switch:
        return Clearance()
    made_at = None if operation.automatic else operation.started_at
    match operation.action:
        case "backup":
            return _ask(users, Request("scheduledBackup" if operation.automatic else "backup", made_at=made_at), reader)
        case "move":
            jobs = _list_moving_jobs(volume, operation.group, reader)
            request = Request("volumeMove", forced=operation.force, made_at=made_at)
            return _ask_again(jobs, request, reader) if is_about_to_switch else _ask(jobs, request, reader)
        case _:
            return Clearance()  # the cause is `volumeData`, for which the jobs wait for nothing


def _list_moving_jobs(volume: Volume, names: Sequence[str], reader: FleetReader) -> list[Job]:
    """Any volume decides for the whole move, even if the job that tied it to the others has been deleted since."""
    jobs: dict[str, Job] = {}
    seen: set[str] = set()
    for member in (volume, *(reader.by_name(Volume, name, volume.project) for name in names)):
        if member is not None and member.name not in seen:
            group = VolumeGroup.of(member, reader)
            seen.update(each.name for each in group.volumes)
            jobs.update((job.name, job) for job in group.jobs)
    return list(jobs.values())


def backup_stops_users(volume: Volume, users: Sequence[Job]) -> bool:
    """A dump needs a running job, so the files are backed up instead while there is none."""
    policy, is_idle = volume.spec.backup, all(job.status.phase != "running" for job in users)
    return policy is not None and (policy.stop or (policy.dump is not None and is_idle))


def is_in_use(users: Sequence[Job]) -> bool:
    return any(job.status.phase in ("starting", "running") for job in users)


def _ask(jobs: Sequence[Job], request: Request, reader: FleetReader) -> Clearance:
    verdicts, grants, now = [], [], reader.now
    for job in (job for job in jobs if not job.deleting):
        siblings = [other for other in reader.bundle_jobs(job.spec.bundle, job.project) if other.uid != job.uid]
        together = [other for other in jobs if other.owner == job.owner and other.uid != job.uid]
        budget = read_budget(reader.by_name(Bundle, job.spec.bundle, job.project), reader)
        # A forced drain hurries only the move that takes the job off its node.
        drain = reader.by_name(Drain, job.status.node or "") if request.cause == "volumeMove" else None
        own_request = request.during(drain, reader.now)
        verdict = disruption.may_disrupt(job, siblings, own_request, budget, together)
        verdicts.append(verdict)
        if isinstance(verdict, Proceed) and verdict.needs_permit and job.status.instance_id is not None:
            grant = disruption.grant(job, job.status.instance_id, own_request, verdict, budget, now)
            grants.append(GrantPermit(job.ref, grant))
    wait = disruption.first_wait(verdicts)
    return Clearance(grants=tuple(grants)) if wait is None else Clearance(wait)


def _ask_again(jobs: Sequence[Job], request: Request, reader: FleetReader) -> Clearance:
    """A job that only shares the node runs until the switch, and may have been protected since it got its permit."""
    for job in (job for job in jobs if not job.deleting):
        drain = reader.by_name(Drain, job.status.node or "")
        wait = disruption.find_own_wait(job, request.during(drain, reader.now))
        if wait is not None and wait.reason == PROTECTED:
            return Clearance(wait)
    return Clearance()
