"""Finds the entries that are finite work only because a job awaits them as `completed`. See `job_classes`."""

from __future__ import annotations

from rmctl.controllers.runtime.reader import Reader
from rmctl.controllers.workloads.dependencies import list_dependents
from rmctl.resources.job_classes import awaited_entries, is_finite
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job


def is_finite_job(job: Job, reader: Reader) -> bool:
    return is_finite(job.spec, read_awaited(job, reader))


def read_awaited(job: Job, reader: Reader) -> frozenset[str]:
    """Return the awaited entries of the job's bundle, for `classify`."""
    if job.spec.node_service or not list_dependents(reader, job.project, job.spec.bundle):  # cached, and usually empty
        return frozenset()
    bundle = reader.by_name(Bundle, job.spec.bundle, job.project)
    return frozenset() if bundle is None else read_awaited_in(bundle, reader)


def read_awaited_in(bundle: Bundle, reader: Reader) -> frozenset[str]:
    dependents = list_dependents(reader, bundle.project, bundle.name)
    others = (job.spec for job in dependents if job.spec.bundle != bundle.name and not job.deleting)
    return awaited_entries(bundle, others)
