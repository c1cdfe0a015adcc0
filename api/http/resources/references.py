"""Resolves the resources that a write references, and finds the jobs that it restarts, stops or deletes."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from rmctl.api.http.resources.volumes import (
    MAX_NAMED,
    RUNNING_PHASES,
    LostVolume,
    describe_volumes,
    list_jobs,
    removed_bundle_volumes,
    volumes_of_job,
)
from rmctl.controllers.admission.checks import Lookups, expected_jobs
from rmctl.controllers.workloads.expansion import interruptions, template_names
from rmctl.controllers.workloads.peers import restarts_for_peers
from rmctl.controllers.workloads.service_jobs import selects
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.names import JobKey, Ref, job_display_name
from rmctl.resources.records.messages import abridged
from rmctl.resources.resource import Spec
from rmctl.resources.validation import Invalid
from rmctl.store import referrers, resources
from rmctl.store.auth import secrets
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource
from rmctl.store.specs import blobs

EXPERIMENTS = "experiments"
"""The `meta` table key that lists the enabled experiments. The server writes it at startup."""


class References:
    """Resolves a spec's references, first against the current batch and then against the store.

    `criteria` lists the criterion IDs that a pool's ranking may use. `secret_keys` holds the (project, secret, key)
    of each value that the batch sets.
    """

    def __init__(
        self,
        tx: Tx,
        batch: Mapping[Ref, Document] | None = None,
        *,
        criteria: Collection[str] = (),
        secret_keys: Collection[tuple[str, str, str]] = (),
    ) -> None:
        self._secret_keys = secret_keys
        self._tx = tx
        self._criteria = criteria
        self._batch = batch or {}

    def pool(self, name: str) -> Document | None:
        return self._spec(Ref("pool", name))

    def pools(self) -> Iterable[str]:
        stored = {pool.name for pool in resources.list_all(self._tx, "pool")}
        return stored | {ref.name for ref in self._batch if ref.kind == "pool"}

    def template(self, project: str, name: str) -> Document | None:
        return self._spec(Ref("template", name, project))

    def template_names(self) -> Iterable[str]:
        stored = {template.name for template in resources.list_all(self._tx, "template")}
        return stored | {ref.name for ref in self._batch if ref.kind == "template"}

    def bundle(self, project: str, name: str) -> Document | None:
        return self._spec(Ref("bundle", name, project))

    def secret(self, project: str, name: str, key: str) -> bool:
        return (project, name, key) in self._secret_keys or secrets.contains(self._tx, project, name, key)

    def blob(self, project: str, digest: str) -> bool:
        return blobs.find(self._tx, project, digest) is not None

    def criteria(self) -> Collection[str]:
        return self._criteria

    def stored(self, ref: Ref) -> Spec | None:
        resource = resources.find(self._tx, ref)
        return None if resource is None else resource.spec

    def experiment(self, name: str) -> bool:
        return name in (meta.find(self._tx, EXPERIMENTS) or ())

    def fenced_jobs(self, pool: str) -> Iterable[str]:
        jobs = (job for job in resources.list_all(self._tx, "job") if isinstance(job, Job))
        return [
            job_display_name(job.name) for job in jobs if job.spec.pool == pool and job.spec.on_disconnect == "stop"
        ]

    def _spec(self, ref: Ref) -> Document | None:
        if ref in self._batch:
            return self._batch[ref]
        resource = resources.find(self._tx, ref)
        document: Document | None = None if resource is None or resource.deleting else resource.document
        return document


class AffectedJob(NamedTuple):
    """A job that a write affects.

    `job` is its display name, such as `ch-1/primary/web`. `volumes` lists the volumes that are deleted along with it.
    """

    job: str
    node: str
    volumes: tuple[LostVolume, ...] = ()

    def to_document(self) -> Document:
        volumes = {"volumes": [volume.name for volume in self.volumes]} if self.volumes else {}
        return {"job": self.job, "node": self.node, **volumes}


class Interrupted(NamedTuple):
    """The running jobs that a write restarts or stops, and the other jobs and the volumes that it deletes."""

    restarts: tuple[AffectedJob, ...] = ()
    ends: tuple[AffectedJob, ...] = ()
    deletes: tuple[AffectedJob, ...] = ()
    bundle_volumes: tuple[LostVolume, ...] = ()
    reruns: tuple[AffectedJob, ...] = ()
    """The completed jobs that will run again."""

    @property
    def volumes(self) -> tuple[LostVolume, ...]:
        """All the volumes that the write deletes."""
        return (*self.bundle_volumes, *(volume for job in (*self.ends, *self.deletes) for volume in job.volumes))

    def warnings(self) -> tuple[str, ...]:
        """Format the affected jobs as warnings, for responses that have no field for them."""
        groups = (
            ("restarts", abridged([job.job for job in self.restarts], MAX_NAMED)),
            ("ends", abridged([job.job for job in self.ends], MAX_NAMED)),
            ("deletes", abridged([job.job for job in self.deletes], MAX_NAMED)),
            ("deletes volumes", describe_volumes(self.volumes)),
        )
        return tuple(f"{action}: {jobs}" for action, jobs in groups if jobs)


UNINTERRUPTED = Interrupted()


def interrupted_jobs(tx: Tx, written: AnyResource, lookups: Lookups) -> Interrupted:
    """Return the running jobs that a change to a bundle or template interrupts."""
    match written.ref.kind:
        case "bundle":
            return _interrupted_by_bundle(tx, written, lookups)
        case "template":
            users = (resources.find(tx, ref) for ref in referrers.find(tx, written.ref) if ref.kind == "bundle")
            bundles = [
                _interrupted_by_bundle(tx, bundle, lookups)
                for bundle in users
                if bundle is not None and written.name in template_names(bundle.spec)
            ]
            return Interrupted(
                tuple(job for interrupted in bundles for job in interrupted.restarts),
                tuple(job for interrupted in bundles for job in interrupted.ends),
                tuple(job for interrupted in bundles for job in interrupted.deletes),
                reruns=tuple(job for interrupted in bundles for job in interrupted.reruns),
            )
        case "node-service":
            return Interrupted(ends=tuple(_jobs_on_deselected_nodes(tx, written)))
        case _:
            return UNINTERRUPTED


def _jobs_on_deselected_nodes(tx: Tx, service: AnyResource) -> Iterator[AffectedJob]:
    """Yield a node service's jobs on nodes that it no longer selects."""
    for job in list_jobs(tx, service.uid):
        node = resources.by_name(tx, Node, job.spec.node or "")
        pool = resources.by_name(tx, Pool, job.spec.pool)
        if node and not selects(service.spec, node, pool):
            yield AffectedJob(job_display_name(job.name), node.name, volumes_of_job(job))


def stopped_jobs(tx: Tx, written: AnyResource) -> tuple[str, ...]:
    """Return the display names of the jobs stopped with `rmctl stop`. `written` is either a bundle or a single job."""
    jobs = resources.children(tx, written.uid) if written.ref.kind == "bundle" else (written,)
    return tuple(
        job_display_name(job.name) for job in jobs if isinstance(job, Job) and job.document.get("active") is False
    )


def _interrupted_by_bundle(tx: Tx, bundle: AnyResource, lookups: Lookups) -> Interrupted:
    try:
        new_jobs = expected_jobs(bundle.ref, bundle.spec, lookups)
    except Invalid:
        return UNINTERRUPTED
    jobs = {
        JobKey(job.spec.bundle, job.spec.role, job.spec.job_name): job
        for job in list_jobs(tx, bundle.uid)
        if not job.deleting
    }
    running = {key: job for key, job in jobs.items() if job.status.phase in RUNNING_PHASES}
    completed = {key: job.spec for key, job in jobs.items() if job.status.phase == "completed"}
    runs = {key: job.status.run_fingerprint for key, job in jobs.items()}
    interrupted = interruptions({key: job.spec for key, job in running.items()}, new_jobs, runs)
    retained = {new_job.key for new_job in new_jobs}
    current, desired = [job.spec for job in jobs.values()], [new_job.spec for new_job in new_jobs]
    others = [key for key in running if key not in (*interrupted.restarts, *interrupted.ends)]
    dependents = [key for key in others if restarts_for_peers(jobs[key].spec, current, desired)]

    def affected(keys: Iterable[JobKey]) -> tuple[AffectedJob, ...]:
        return tuple(
            AffectedJob(
                key.display_name, jobs[key].status.node or "", () if key in retained else volumes_of_job(jobs[key])
            )
            for key in keys
        )

    deleted = [key for key in jobs if key not in retained and key not in running]
    volumes = removed_bundle_volumes(bundle, jobs.values(), bundle.spec) if isinstance(bundle, Bundle) else ()
    restarted = affected((*interrupted.restarts, *dependents))
    reruns = affected(interruptions(completed, new_jobs, runs).restarts)
    return Interrupted(restarted, affected(interrupted.ends), affected(deleted), tuple(volumes), reruns)
