"""Compares jobs with their bundle entries, by the fields that the simulated features change."""

from __future__ import annotations

from rmctl.controllers.workloads.expansion.bundle_jobs import expand
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.job_entry import JobEntry
from rmctl.resources.kinds.job_fields.files import to_job_file
from rmctl.resources.owners import account_of
from rmctl.resources.validation import Invalid
from rmctl.store import resources
from rmctl.store.db.transaction import Tx


def has_version(job: Job, entry: JobEntry) -> bool:
    actual = {path: file.content for path, file in job.spec.files.items()}
    desired = {path: to_job_file(source, None).content for path, source in entry.files.items()}
    return (actual, *_fields(job.spec)) == (desired, *_fields(entry))


def _fields(work: JobEntry | JobSpec) -> tuple[object, ...]:
    return work.parameters, work.image, work.secret_env or None, work.requirements.required_capacity


def can_expand(tx: Tx, bundle: Bundle) -> bool:
    """The status cannot tell, because `Stalled` reports a broken bundle first."""
    templates = resources.list_all(tx, "template", bundle.project)
    specs = {template.name: template.spec for template in templates if not template.deleting}
    try:
        expand(bundle.name, bundle.spec, specs, account_of(bundle))
    except Invalid:
        return False
    return True
