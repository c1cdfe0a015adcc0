"""Reads what led to a rollout: the specs written since the last good version, and whether an undo is involved."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.controllers.workloads.rollout.cause import Owner, Trail, find_unproven_entries, read_trail
from rmctl.controllers.workloads.rollout.inputs import RolloutOrigin
from rmctl.controllers.workloads.rollout.spec_fields import changed_fields, entries, is_rolled
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.template import Template
from rmctl.store.specs.generations import RETAINED_GENERATIONS


def observe_change(owner: Owner, templates: Sequence[Template], reader: FleetReader) -> RolloutOrigin:
    """Read the origin of the owner's current version. `templates` are the existing templates that it uses."""
    origins = [reader.origin(resource) for resource in (owner, *templates)]
    latest = max(origin.written_at for origin in origins)
    undo = any(origin.repeats is not None and origin.written_at == latest for origin in origins)
    restored = origins[0].repeats if origins[0].written_at == latest else None
    restorable = tuple(reader.pinned_images(owner.uid, restored)) if undo else ()
    trail = read_trail(owner, templates, reader.revisions)
    unproven = _find_unproven(owner, templates, trail, reader) if undo else frozenset()
    retained = reader.retained_generations(owner.uid) if owner.generation > RETAINED_GENERATIONS else frozenset()
    return RolloutOrigin(any(origin.guarded for origin in origins), undo, restorable, trail, unproven, retained)


def _find_unproven(
    owner: Owner, templates: Sequence[Template], trail: Trail | None, reader: FleetReader
) -> frozenset[str]:
    """Return the entries that an undo has not returned to a good version."""
    resources: tuple[Owner | Template, ...] = (owner, *templates)
    restored = {resource.ref for resource in resources if _is_restored(resource, trail, reader)}
    if trail is not None:
        return find_unproven_entries(owner, trail, restored)
    return frozenset() if len(restored) == len(resources) else frozenset(entries(owner.name, owner.document))


def _is_restored(resource: Owner | Template, trail: Trail | None, reader: FleetReader) -> bool:
    """Return True if an undo has replaced the resource's version with that of a generation that became ready.

    An undo to the last good version does not count, because it may have reverted only some of the fields.
    """
    number = reader.origin(resource).repeats
    if number is None or (trail is not None and number == _last_good_generation(resource, trail)):
        return False
    revisions = reader.revisions(resource, number)
    if revisions[0].number != number or not revisions[0].was_ready:
        return False
    before, current = revisions[-2].document, resource.document
    return any(is_rolled(field, before, current) for field in changed_fields(before, current))


def _last_good_generation(resource: Owner | Template, trail: Trail) -> int | None:
    if isinstance(resource, Template):
        return trail.last_good.templates.get(resource.name)
    return trail.last_good.generation


def expects_undo(job: Job, reader: FleetReader) -> bool:
    """Return True if a failure of the job's rollout would be undone, or a newer spec is already on its way to it."""
    bundle = reader.by_name(Bundle, job.spec.bundle, job.project)
    if bundle is None or job.spec.entry not in bundle.status.rollout.groups:
        return False
    templates = [each for name in bundle.status.templates if (each := reader.by_name(Template, name, job.project))]
    is_superseded = (
        job.status.run_fingerprint != run_fingerprint(job.spec)
        or bundle.status.observed_generation != bundle.generation
        or any(bundle.status.templates[template.name] != template.generation for template in templates)
    )
    return is_superseded or not reader.guarded_uids().isdisjoint([bundle.uid, *(each.uid for each in templates)])
