"""Rebuilds the last good version of a bundle or node service, for the jobs that a halted or paused rollout adds.

Copying a job that the rollout has not reached would not do: members differ in their ports, and there may be none left.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace

from rmctl.controllers.runtime.reader import Reader
from rmctl.controllers.workloads.expansion.bundle_jobs import ExpectedJob, expand
from rmctl.controllers.workloads.expansion.service_jobs import expand_service
from rmctl.controllers.workloads.predecessors import is_same_program
from rmctl.controllers.workloads.rollout.cause import read_trail
from rmctl.controllers.workloads.rollout.image_pins import with_digest
from rmctl.controllers.workloads.rollout.spec_fields import KEPT_IN_ROLLOUT_FIELDS, entries, with_current_values
from rmctl.resources.canonical_json import Document, without
from rmctl.resources.kinds.bundle import Bundle, BundleSpec
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.job_entry import JobEntry
from rmctl.resources.kinds.job_fields.dependencies import EntryKey
from rmctl.resources.kinds.node_service import PROJECT, NodeService, NodeServiceSpec
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.rollout import LastGood
from rmctl.resources.kinds.template import Template, TemplateSpec
from rmctl.resources.model import updated
from rmctl.resources.owners import account_of
from rmctl.resources.records.image_pin import ImagePin
from rmctl.resources.secret_references import secret_references, whole_secrets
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
        return _read_before_rename(bundle, jobs, reader)
    is_needed = rollout.baselines or rollout.unreachable or may_halt(bundle, jobs) or _lacks_jobs(bundle, jobs)
    return find_good_version(bundle, reader) if is_needed else None


def may_halt(owner: Bundle | NodeService, jobs: Iterable[Job]) -> bool:
    """Return True if the rollout has halted, or a job's status may halt it now, so that jobs may have to fall back."""
    statuses = (job.status for job in jobs)
    is_suspect = any(status.consecutive_failures or status.listeners or status.startup for status in statuses)
    return is_suspect or owner.status.rollout.halt is not None


def is_startable(good: GoodVersion, project: str, reader: Reader) -> bool:
    """Return False if the version needs a secret or a pool that has been deleted since."""
    documents = [good.document, *good.templates.values()]
    keys = [(reference["secret"], reference["key"]) for reference in secret_references(documents)]
    keys += [(name, None) for name in whole_secrets(documents)]
    pools = filter(None, (good.document.get("pool"), (good.document.get("resiliencePolicy") or {}).get("pool")))
    has_pools = all(reader.by_name(Pool, name) is not None for name in pools)
    return has_pools and all(reader.has_secret(project, name, key) for name, key in keys)


def find_good_version(owner: Bundle | NodeService, reader: Reader) -> GoodVersion | None:
    cause = owner.status.rollout.cause
    return None if cause is None else _read_version(owner, cause.last_good, reader)


def _read_before_rename(bundle: Bundle, jobs: Collection[Job], reader: Reader) -> GoodVersion | None:
    """A renamed entry's jobs are created as their rollout begins, so its cause has not been stored yet."""
    if not bundle.spec.update.canary or {job.spec.entry for job in jobs} <= {e.job_name for e in bundle.spec.jobs}:
        return None
    trail = read_trail(bundle, (), reader.revisions)
    is_undo = reader.origin(bundle).repeats is not None
    return None if trail is None or is_undo else _read_version(bundle, trail.last_good, reader)


def _read_version(owner: Bundle | NodeService, last_good: LastGood, reader: Reader) -> GoodVersion | None:
    templates = {}
    for name, generation in last_good.templates.items():
        template = reader.by_name(Template, name, owner.project or PROJECT)
        if template is None or (document := _find_spec(template, generation, reader)) is None:
            return None
        templates[name] = document
    document = _find_spec(owner, last_good.generation, reader)
    return None if document is None else GoodVersion(document, templates, last_good.images)


def _lacks_jobs(bundle: Bundle, jobs: Iterable[Job]) -> bool:
    existing = {(job.spec.index, job.spec.job_name) for job in jobs if not job.deleting}
    names = [name for entry in bundle.spec.jobs for name in entry.members]
    return any((index, name) not in existing for index in range(bundle.spec.replica_count) for name in names)


def _find_spec(resource: Bundle | NodeService | Template, generation: int, reader: Reader) -> Document | None:
    oldest = reader.revisions(resource, generation)[0]
    return oldest.document if oldest.number == generation else None


def expand_good_version(bundle: Bundle, good: GoodVersion) -> dict[str, ExpectedJob]:
    """Return its jobs by name, with the fields that an undo would keep, such as `count`. Empty if that is invalid.

    The jobs of a renamed entry are included under both names.
    """
    return _expand(bundle, good) | (expand_renamed_entries(bundle, good) if bundle.spec.update.canary else {})


def expand_fallback(bundle: Bundle, good: GoodVersion) -> dict[str, ExpectedJob]:
    """Like `expand_good_version`, without the jobs that need a sibling or a volume that the spec no longer has."""
    names = {name for entry in bundle.spec.jobs for name in (entry.job_name, *entry.members)}
    volumes = {volume.name for volume in bundle.spec.volumes}
    jobs = {
        name: job
        for name, job in _expand(bundle, good).items()
        if _has_siblings_among(job, names) and volumes.issuperset(job.spec.bundle_volumes)
    }
    return jobs | expand_renamed_entries(bundle, good)


def expand_renamed_entries(bundle: Bundle, good: GoodVersion) -> dict[str, ExpectedJob]:
    """Return the last good version of the renamed entries' jobs, under their new names."""
    if not (renames := find_renames(bundle, good)):
        return {}
    before = entries(bundle.name, good.document)
    # The old entries stay, since others may refer to them, but two entries cannot have one route or address.
    jobs = [
        without(entry, "routes", "address") if name in renames.values() else entry for name, entry in before.items()
    ]
    for new, old in renames.items():
        jobs.append(({"template": old} if old in good.templates else {}) | before[old] | {"jobName": new})
    pins = tuple(updated(pin, entry=new) for new, old in renames.items() for pin in good.images if pin.entry == old)
    expanded = _expand(bundle, GoodVersion(good.document | {"jobs": jobs}, good.templates, pins))
    names = {name for entry in bundle.spec.jobs for name in entry.members}
    return {name: job for name, job in expanded.items() if job.spec.entry in renames and _can_run_among(job, names)}


def find_renames(bundle: Bundle, good: GoodVersion) -> dict[str, str]:
    """Map each added entry to the removed one that it replaces, if that is unambiguous."""
    before, names = entries(bundle.name, good.document), {entry.job_name for entry in bundle.spec.jobs}
    if before.keys() <= names:
        return {}
    try:
        removed = [old for old in parse(BundleSpec, good.document).jobs if old.job_name not in names]
    except Invalid:
        return {}
    added = (new for new in bundle.spec.jobs if new.job_name not in before)
    pairs = [(new.job_name, old.job_name) for new in added for old in removed if _is_renamed(old, new)]
    uses = Counter(name for pair in pairs for name in pair)
    return {new: old for new, old in pairs if uses[new] == uses[old] == 1}


def _is_renamed(old: JobEntry, new: JobEntry) -> bool:
    takes_route = not {route.claim for route in old.routes}.isdisjoint(route.claim for route in new.routes)
    return takes_route or is_same_program(old, new) or (new.template or new.job_name) == (old.template or old.job_name)


def _can_run_among(job: ExpectedJob, names: set[str]) -> bool:
    """Return False if the job needs a sibling, or perhaps a bundle volume, that the current spec no longer has."""
    return not job.spec.shares_replica and _has_siblings_among(job, names)


def _has_siblings_among(job: ExpectedJob, names: set[str]) -> bool:
    spec = job.spec
    awaited = (EntryKey.parse(name, spec.bundle) for name in spec.after)
    used = {reference.job for reference in job.references if reference.bundle in ("", spec.bundle)}
    used |= {key.entry for key in awaited if key.bundle == spec.bundle}
    return names.issuperset((*used, *spec.co_locate_with))


def _expand(bundle: Bundle, good: GoodVersion) -> dict[str, ExpectedJob]:
    try:
        spec = parse(BundleSpec, with_current_values(good.document, bundle.document, KEPT_IN_ROLLOUT_FIELDS))
        jobs = expand(bundle.name, spec, _parse_templates(good), account_of(bundle))
    except Invalid:
        return {}
    pins = {pin.entry: pin for pin in good.images}
    return {job.key.wire: _with_digest(job, pins.get(job.spec.entry)) for job in jobs}


def as_fallback(good: ExpectedJob, job: Job, spec: JobSpec) -> ExpectedJob:
    """Rule out the image's tag if it has moved to the version that has failed."""
    has_moved = spec.image == job.spec.image and spec.image_digest not in (None, job.status.image_digest)
    if not has_moved or job.status.image_digest is None:
        return replace(good, spec=spec)
    return replace(good, document=good.document | {"exactImage": True}, spec=updated(spec, exact_image=True))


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
