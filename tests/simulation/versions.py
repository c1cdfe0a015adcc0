"""Compares jobs with their bundle entries, by the fields that the simulated features change."""

from __future__ import annotations

from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.job_entry import JobEntry


def has_version(job: Job, entry: JobEntry) -> bool:
    return (job.spec.parameters, job.spec.image, blobs_of(job.spec)) == (entry.parameters, entry.image, blobs_of(entry))


def blobs_of(work: JobEntry | JobSpec) -> tuple[str, ...]:
    return tuple(filter(None, (getattr(file, "blob", None) for file in (work.files or {}).values())))
