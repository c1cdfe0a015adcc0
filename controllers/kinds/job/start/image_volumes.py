"""Starts a job on the copies for its image's `VOLUME` paths, which bind it only until it has opened them."""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.controllers.kinds.job.core.view import JobView
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.volume import Volume
from rmctl.resources.records.image_volumes import mount_of


def list_own(job: Job, view: JobView) -> Iterator[Volume]:
    return (volume for volume in view.image_volumes if volume.image_job == job.name)


def find_reason_to_stop(job: Job, view: JobView, node: str, start: Document | None) -> str | None:
    """`start` is the request of the job's desired instance."""
    mounted = {mount["name"] for mount in (start or {}).get("mounts", {}).values()}
    for volume in list_own(job, view):
        status = volume.status
        current = volume.status.current
        if status.hold and status.operation is not None:
            return f"{volume.ref} {status.hold}"
        if any(copy.node != node for copy in status.unclaimed):  # a job that has a node cannot follow an adoption
            return f"{volume.ref} has a copy that this server does not know"
        is_new = current is not None and not current.claim and current.node == node and volume.was_placed
        if is_new and current is not None and start is not None and current.name not in mounted:
            return f"{volume.ref} has a new copy on {node}"
    return None


def find_unready(job: Job, view: JobView, node: str) -> Volume | None:
    """Return a volume that the job has to wait for before it starts on `node`."""
    for volume in list_own(job, view):
        status = volume.status
        current = volume.status.current
        is_adopting = status.operation is not None and status.operation.action == "adopt"
        if status.hold or is_adopting or (current is not None and current.node == node and current.sealed):
            return volume
    return None


def mounts(job: Job, view: JobView, node: str) -> Document:
    """Without such an entry, the node uses the job's last copy, or creates one."""
    is_kept = view.data_rule.keeps_image_volumes
    copies = ((volume, volume.status.current) for volume in list_own(job, view) if is_kept)
    return {
        mount_of(volume.name): {"name": copy.name, "volume": volume.name, "id": copy.id, "create": False}
        for volume, copy in copies
        if copy is not None and copy.node == node and copy.claim in ("", job.uid) and not copy.deleted
    }
