"""Finds the fields that a running instance does not have yet, because a change to them waits for the next start."""

from __future__ import annotations

from collections.abc import Iterable

from rmctl.controllers.kinds.job.core.effects import with_addresses
from rmctl.controllers.kinds.job.core.instances import parse_id
from rmctl.resources.canonical_json import Document, fingerprint
from rmctl.resources.field_uses import Use
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.substitution import RUN_TIME, with_values


def _waits_for_start(use: Use) -> bool:
    return use.change == "nextStart" and use.undo != "derived"


AGENT_FIELDS = JobSpec.attributes_where(lambda use: _waits_for_start(use) and use.to_agent)
"""The instance's start command has their values."""
AGENT_KEYS = JobSpec.keys_where(lambda use: _waits_for_start(use) and use.to_agent)
PLACEMENT_FIELDS = JobSpec.attributes_where(lambda use: _waits_for_start(use) and not use.to_agent) | {"same_az"}
"""`status.placedWith` has their digests."""


def list_pending(job: Job, desired: JobSpec, effects: Iterable[EffectRecord]) -> list[str]:
    """Return the fields in which `desired` differs from the running instance.

    Where nothing has recorded the instance's value, the job's stored spec stands in for it.
    """
    if job.status.phase != "running":
        return []
    placed = placement_digests(job.spec) if job.status.placed_with is None else job.status.placed_with
    started = _dump(job.spec, AGENT_FIELDS)
    wanted = _dump(desired, AGENT_FIELDS)
    if (start := _find_start(job, effects)) is not None:
        started = {name: value for name, value in start["spec"].items() if name in AGENT_KEYS}
        wanted = with_values(with_addresses(wanted, job.spec), {RUN_TIME: start.get("runTime", "")})
    old = started | placed
    new = wanted | placement_digests(desired)
    return sorted(name for name in old.keys() | new.keys() if old.get(name) != new.get(name))


def placement_digests(spec: JobSpec) -> dict[str, str]:
    return {name: fingerprint([value])[:8] for name, value in _dump(spec, PLACEMENT_FIELDS).items()}


def _find_start(job: Job, effects: Iterable[EffectRecord]) -> Document | None:
    if job.status.instance_id is None:
        return None
    instance = parse_id(job.status.instance_id)
    return next((each.request for each in effects if each.key in (instance.start_key, instance.prepare_key)), None)


def _dump(spec: JobSpec, fields: set[str]) -> Document:
    return spec.model_dump(mode="json", by_alias=True, exclude_defaults=True, include=fields)
