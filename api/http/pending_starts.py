"""Finds the running jobs that get some fields of a written spec only at their next start."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from rmctl.controllers.kinds.job.start.pending_fields import list_pending
from rmctl.controllers.workloads.expansion.bundle_jobs import needs_new_instance
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.names import job_display_name
from rmctl.store import effects
from rmctl.store.db.transaction import Tx


class PendingFields(NamedTuple):
    job: str
    fields: list[str]


def list_pending_jobs(tx: Tx, jobs: Iterable[tuple[Job, JobSpec]]) -> tuple[PendingFields, ...]:
    """`jobs` pairs each job with its desired spec."""
    pending = (PendingFields(job_display_name(job.name), find_pending(tx, job, spec)) for job, spec in jobs)
    return tuple(each for each in pending if each.fields)


def find_pending(tx: Tx, job: Job, desired: JobSpec) -> list[str]:
    """Return no fields for a job that the desired spec restarts anyway."""
    is_as_started = desired is job.spec and job.generation == job.status.run_generation
    if is_as_started or job.deleting or needs_new_instance(job.spec, desired, job.status.run_fingerprint):
        return []
    return list_pending(job, desired, effects.list_of(tx, job.uid))
