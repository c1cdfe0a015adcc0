"""Compares jobs with their bundle entries, by the fields that the simulated features change."""

from __future__ import annotations

from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.job_entry import JobEntry
from rmctl.resources.kinds.job_fields.files import to_job_file


def has_version(job: Job, entry: JobEntry) -> bool:
    actual = {path: file.content for path, file in job.spec.files.items()}
    desired = {path: to_job_file(source, None).content for path, source in entry.files.items()}
    return (actual, *_fields(job.spec)) == (desired, *_fields(entry))


def _fields(work: JobEntry | JobSpec) -> tuple[object, ...]:
    return work.parameters, work.image, work.secret_env or None, work.requirements.required_capacity
