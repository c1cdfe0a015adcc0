"""Reads what led to a rollout: the specs written since the last good version, and whether an undo is involved."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.workloads.rollout_cause import Owner, read_trail
from rmctl.controllers.workloads.rollout_inputs import RolloutOrigin
from rmctl.resources.kinds.template import Template


def observe_change(owner: Owner, templates: Sequence[Template], reader: FleetReader) -> RolloutOrigin:
    """Read the origin of the owner's current version. `templates` are the existing templates that it uses."""
    origins = [reader.origin(resource) for resource in (owner, *templates)]
    latest = max(origin.written_at for origin in origins)
    undo = any(origin.repeats is not None and origin.written_at == latest for origin in origins)
    restored = origins[0].repeats if origins[0].written_at == latest else None
    restorable = tuple(reader.pinned_images(owner.uid, restored)) if undo else ()
    trail = read_trail(owner, templates, reader.revisions)
    return RolloutOrigin(any(origin.guarded for origin in origins), undo, restorable, trail)
