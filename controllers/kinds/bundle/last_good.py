"""Rebuilds a bundle's last good version, for the jobs that are added during a halted or paused rollout.

Copying a job that the rollout has not reached would not do: members differ in their ports, and there may be none left.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from rmctl.controllers.runtime.reader import Reader
from rmctl.controllers.workloads.expansion import ExpectedJob, expand
from rmctl.controllers.workloads.spec_fields import KEPT_IN_ROLLOUT_FIELDS, with_current_values
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.bundle import Bundle, BundleSpec
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.template import Template, TemplateSpec
from rmctl.resources.model import updated
from rmctl.resources.owners import account_of
from rmctl.resources.records.image_pin import ImagePin
from rmctl.resources.validation import Invalid, parse


@dataclass(frozen=True)
class GoodVersion:
    """The specs of a bundle and of its templates before the current rollout began."""

    document: Document
    templates: Mapping[str, Document]
    images: tuple[ImagePin, ...]


def read_good_version(bundle: Bundle, jobs: Iterable[Job], reader: Reader) -> GoodVersion | None:
    """Return None unless a rollout is in progress, a job has yet to be created, and the history has all the specs."""
    cause = bundle.status.rollout.cause
    if cause is None or not _lacks_jobs(bundle, jobs):
        return None
    templates = {}
    for name, generation in cause.last_good.templates.items():
        template = reader.by_name(Template, name, bundle.project)
        if template is None or (document := _find_spec(template, generation, reader)) is None:
            return None
        templates[name] = document
    document = _find_spec(bundle, cause.last_good.generation, reader)
    return None if document is None else GoodVersion(document, templates, cause.last_good.images)


def _lacks_jobs(bundle: Bundle, jobs: Iterable[Job]) -> bool:
    existing = {(job.spec.index, job.spec.job_name) for job in jobs if not job.deleting}
    names = [name for entry in bundle.spec.jobs for name in entry.members]
    return any((index, name) not in existing for index in range(bundle.spec.replica_count) for name in names)


def _find_spec(resource: Bundle | Template, generation: int, reader: Reader) -> Document | None:
    oldest = reader.revisions(resource, generation)[0]
    return oldest.document if oldest.number == generation else None


def expand_good_version(bundle: Bundle, good: GoodVersion) -> dict[str, ExpectedJob]:
    """Return its jobs by name, with the fields that an undo would keep, such as `count`. Empty if that is invalid."""
    try:
        spec = parse(BundleSpec, with_current_values(good.document, bundle.document, KEPT_IN_ROLLOUT_FIELDS))
        templates = {name: parse(TemplateSpec, document) for name, document in good.templates.items()}
        jobs = expand(bundle.name, spec, templates, account_of(bundle))
    except Invalid:
        return {}
    digests = {pin.entry: pin.digest for pin in good.images}
    return {job.key.wire: _with_digest(job, digests.get(job.spec.entry)) for job in jobs}


def _with_digest(job: ExpectedJob, digest: str | None) -> ExpectedJob:
    if digest is None:
        return job
    return replace(job, document=job.document | {"imageDigest": digest}, spec=updated(job.spec, image_digest=digest))
