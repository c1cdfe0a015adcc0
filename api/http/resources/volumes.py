"""Finds the volumes that a write deletes, or creates empty, and words the warnings about them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from rmctl.controllers.admission.expanded_jobs import expected_jobs
from rmctl.controllers.admission.lookups import Lookups
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import Name, quoted
from rmctl.resources.kinds.bundle import Bundle, BundleSpec
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import ROLES, display_ref, job_display_name
from rmctl.resources.records.messages import abridged
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource

MAX_NAMED = 5
RUNNING_PHASES = ("starting", "running")


class LostVolume(NamedTuple):
    """A volume whose data is deleted. It belongs either to a job (BUNDLE/ROLE/JOB) or to a replica (BUNDLE/ROLE)."""

    name: str
    job: str = ""
    replica: str = ""
    node: str = ""

    def to_document(self) -> Document:
        return {field: value for field, value in self._asdict().items() if value}


def describe_volumes(volumes: Iterable[LostVolume]) -> str:
    """Format volumes as a list of entries such as `data of ch-1/primary/db`."""
    return abridged([f"{volume.name} of {volume.job or volume.replica}" for volume in volumes], MAX_NAMED)


def volumes_of_job(job: Job) -> tuple[LostVolume, ...]:
    """Return the job's own volumes, or nothing if the job has never run."""
    status = job.status
    has_run = status.ever_ran or status.data_node is not None or status.phase in RUNNING_PHASES
    names = job.spec.own_volumes if has_run else ()
    return tuple(LostVolume(name, job=job_display_name(job.name), node=job.volume_node or "") for name in names)


def removed_bundle_volumes(bundle: Bundle, jobs: Iterable[Job], spec: BundleSpec | None) -> Iterator[LostVolume]:
    """Yield the bundle volumes that may hold data, and that `spec` no longer has. None deletes the bundle."""
    placed = (job for job in jobs if job.spec.bundle_volumes)
    nodes: dict[str, str] = {job.spec.role: job.status.node for job in placed if job.status.node}
    for role, data in bundle.status.data.items():
        retained = spec.volumes if spec is not None and role in ROLES[: spec.replica_count] else ()
        if node := data.node or nodes.get(role):
            names = (name for name in data.volumes if name not in retained)
            yield from (LostVolume(name, replica=f"{bundle.name}/{role}", node=node) for name in names)


def lost_volumes(tx: Tx, deleted: AnyResource) -> tuple[LostVolume, ...]:
    """Return the volumes that are deleted along with a bundle or node service."""
    jobs = list_jobs(tx, deleted.uid)
    shared = removed_bundle_volumes(deleted, jobs, None) if isinstance(deleted, Bundle) else ()
    return (*shared, *(volume for job in jobs for volume in volumes_of_job(job)))


def list_jobs(tx: Tx, owner: str) -> list[Job]:
    return [job for job in resources.children(tx, owner) if isinstance(job, Job)]


def warn_of_lost_volumes(tx: Tx, deleted: AnyResource) -> tuple[str, ...]:
    """Return a warning if deleting the resource also deletes volumes."""
    volumes = describe_volumes(lost_volumes(tx, deleted))
    if not volumes:
        return ()
    stop = (
        f"; to keep them, use {quoted('stop', Name(deleted.ref), '--now')} instead"
        if deleted.ref.kind == "bundle"
        else ""
    )
    return (f"{display_ref(*deleted.ref[:2])}: its volumes will also be deleted: {volumes}{stop}",)


def warn_of_empty_volumes(tx: Tx, restored: AnyResource, lookups: Lookups) -> tuple[str, ...]:
    """Warn that a restored bundle's volumes will be empty, including those of jobs that are still stopping."""
    if not isinstance(restored, Bundle):
        return ()
    retained = {job.name for job in list_jobs(tx, restored.uid) if not job.deleting}
    existing = {(role, name) for role, data in restored.status.data.items() for name in data.volumes}
    empty: list[LostVolume] = []
    for job in expected_jobs(restored.ref, restored.spec, lookups):
        role, own = job.spec.role, () if job.key.wire in retained else job.spec.own_volumes
        shared = (name for name in job.spec.bundle_volumes if (role, name) not in existing)
        empty += (LostVolume(name, replica=f"{restored.name}/{role}") for name in shared)
        empty += (LostVolume(name, job=job.key.display_name) for name in own)
    return (f"will start with empty volumes: {describe_volumes(dict.fromkeys(empty))}",) if empty else ()
