"""Determines whether a rollout is an undo, and whether it would be undone on failure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.workloads.rollout_inputs import RolloutOrigin
from rmctl.resources.resource import Resource


def observe_change(
    owner: Resource[Any, Any], templates: Iterable[Resource[Any, Any]], reader: FleetReader
) -> RolloutOrigin:
    """Read the origin of the owner's current version. `templates` are the existing templates that it uses."""
    origins = [reader.origin(resource) for resource in (owner, *templates)]
    latest = max(origin.written_at for origin in origins)
    undo = any(origin.repeats is not None and origin.written_at == latest for origin in origins)
    restored = origins[0].repeats if origins[0].written_at == latest else None
    restorable = tuple(reader.pinned_images(owner.uid, restored)) if undo else ()
    return RolloutOrigin(any(origin.guarded for origin in origins), undo, restorable)
