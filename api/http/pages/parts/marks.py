"""The marks beside a resource's name in headers and lists: its protection, and which replica is active."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_fields.protection import protection_of
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Corrupt
from rmctl.store.resource_rows import AnyResource


class StatusMark(NamedTuple):
    """Lists show only `text`. A header continues with `detail`."""

    text: str
    detail: str = ""


def read_marks(tx: Tx, stored: Sequence[AnyResource]) -> list[tuple[StatusMark, ...]]:
    """Return each resource's marks, in order."""
    owners = {resource.uid: resource for resource in stored if isinstance(resource, Bundle)}
    jobs = [job for job in stored if isinstance(job, Job)]
    if len(jobs) > 1:  # a list must not read a bundle per row, so it skips those with no sign of a second replica
        jobs = [job for job in jobs if job.spec.role == "backup" or job.spec.replica is not None]
    for uid in {job.owner for job in jobs if job.owner} - owners.keys():
        with suppress(Corrupt):
            if isinstance(owner := resources.by_uid(tx, uid), Bundle):
                owners[uid] = owner
    return [tuple(_marks(resource, owners.get(resource.owner or ""), tx.now)) for resource in stored]


def _marks(resource: AnyResource, owner: Bundle | None, now: float) -> Iterator[StatusMark]:
    if isinstance(resource, Bundle):
        if role := _active_role(resource):
            yield StatusMark(f"{role} active")
        if (protection := protection_of(resource)) is not None and protection.until > now:
            yield StatusMark("protected", f"until {rfc3339(protection.until)}")
    elif isinstance(resource, Job):
        if role := _active_role(owner):
            yield StatusMark("active" if resource.spec.role == role else "standby", "replica")
        if (protection := resource.status.protection) is not None:
            holder = "" if protection.by == str(resource.ref) else f", by {protection.by}"
            yield StatusMark("protected", f"until {rfc3339(protection.until)}{holder}")


def _active_role(bundle: Bundle | None) -> str:
    """Return an empty string unless the bundle has two replicas."""
    if bundle is None or bundle.spec.replica_count == 1 or bundle.status.active is None:
        return ""
    return bundle.status.active.role
