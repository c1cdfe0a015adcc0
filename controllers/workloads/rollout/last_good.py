"""Rebuilds the last good version of a bundle or node service, for the jobs that a halted or paused rollout adds.

Copying a job that the rollout has not reached would not do: members differ in their ports, and there may be none left.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace

from rmctl.controllers.runtime.reader import Reader
from rmctl.controllers.workloads.expansion.bundle_jobs import ExpectedJob, expand
from rmctl.controllers.workloads.expansion.service_jobs import expand_service
from rmctl.controllers.workloads.rollout.image_pins import with_digest
from rmctl.controllers.workloads.rollout.spec_fields import KEPT_IN_ROLLOUT_FIELDS, with_current_values
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.bundle import Bundle, BundleSpec
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node_service import PROJECT, NodeService, NodeServiceSpec
from rmctl.resources.kinds.template import Template, TemplateSpec
from rmctl.resources.model import updated
from rmctl.resources.owners import account_of
from rmctl.resources.records.image_pin import ImagePin
from rmctl.resources.validation import Invalid, parse


@dataclass(frozen=True)
class GoodVersion:
    """The specs of a bundle or node service, and of its templates, before the current rollout began."""

    document: Document
    templates: Mapping[str, Document]
    images: tuple[ImagePin, ...]


def read_good_version(bundle: Bundle, jobs: Collection[Job], reader: Reader) -> GoodVersion | None:
    """Return None unless a rollout is in progress, a job may need the version, and the history has all the specs."""
    rollout = bundle.status.rollout
    if rollout.cause is None:
        return None
    may_fall_back = rollout.halt is not None and any(job.spec.after for job in jobs)
    may_have_wrong_port = any(job.status.listeners for job in jobs)
    return (
        find_good_version(bundle, reader) if may_fall_back or may_have_wrong_port or _lacks_jobs(bundle, jobs) else None
    )


def find_good_version(owner: Bundle | NodeService, reader: Reader) -> GoodVersion | None:
    cause = owner.status.rollout.cause
    if cause is None:
        return None
    templates = {}
    for name, generation in cause.last_good.templates.items():
        template = reader.by_name(Template, name, owner.project or PROJECT)
        if template is None or (document := _find_spec(template, generation, reader)) is None:
            return None
        templates[name] = document
    document = _find_spec(owner, cause.last_good.generation, reader)
    return None if document is None else GoodVersion(document, templates, cause.last_good.images)


def _lacks_jobs(bundle: Bundle, jobs: Iterable[Job]) -> bool:
    existing = {(job.spec.index, job.spec.job_name) for job in jobs if not job.deleting}
    names = [name for entry in bundle.spec.jobs for name in entry.members]
    return any((index, name) not in existing for index in range(bundle.spec.replica_count) for name in names)


def _find_spec(resource: Bundle | NodeService | Template, generation: int, reader: Reader) -> Document | None:
    oldest = reader.revisions(resource, generation)[0]
    return oldest.document if oldest.number == generation else None


def expand_good_version(bundle: Bundle, good: GoodVersion) -> dict[str, ExpectedJob]:
    """Return its jobs by name, with the fields that an undo would keep, such as `count`. Empty if that is invalid."""
    try:
        spec = parse(BundleSpec, with_current_values(good.document, bundle.document, KEPT_IN_ROLLOUT_FIELDS))
        jobs = expand(bundle.name, spec, _parse_templates(good), account_of(bundle))
    except Invalid:
        return {}
    pins = {pin.entry: pin for pin in good.images}
    return {job.key.wire: _with_digest(job, pins.get(job.spec.entry)) for job in jobs}


def expand_good_service(service: NodeService, good: GoodVersion) -> ExpectedJob | None:
    """Return its job, not yet bound to a node or an image digest. None if that is invalid."""
    try:
        return expand_service(service.name, parse(NodeServiceSpec, good.document), _parse_templates(good))
    except Invalid:
        return None


def good_generation(owner: Bundle | NodeService, job: ExpectedJob) -> int:
    """Return the generation of a job that is copied from another, or from the last good version. 0 is unknown."""
    cause = owner.status.rollout.cause
    return job.spec.owner_generation or (0 if cause is None else cause.last_good.generation)


def held_at(document: Document, generation: int, current: int) -> Document:
    """Record in a job's spec that it comes from an earlier generation of its owner, if it does."""
    return document | {"heldGeneration": generation} if 0 < generation < current else document


def _parse_templates(good: GoodVersion) -> dict[str, TemplateSpec]:
    return {name: parse(TemplateSpec, document) for name, document in good.templates.items()}


def _with_digest(job: ExpectedJob, pin: ImagePin | None) -> ExpectedJob:
    if pin is None:
        return job
    spec = updated(job.spec, image_digest=pin.digest, exact_image=pin.exact)
    return replace(job, document=with_digest(job.document, (pin,)), spec=spec)
