"""Determines whether a rollout is an undo, and whether it would be undone on failure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.resources.records.image_pin import ImagePin
from rmctl.resources.resource import Resource


@dataclass(frozen=True)
class RolloutOrigin:
    """The origin of the version that a bundle or node service is rolling out."""

    guarded: bool = False
    """True if the owner or one of its templates was written by an `apply --undo-on-failure` that is still in effect."""
    undo: bool = False
    """True if the latest write to the owner or its templates was an undo. An undo skips the canary pause."""
    restorable: tuple[ImagePin, ...] = ()
    """For an undo, the image digests of earlier versions, best match first."""

    def undone_on_failure(self, on_failure: str) -> bool:
        """Return True if a failed rollout would be undone automatically. If so, `minReadySeconds` defaults to 30."""
        return not self.undo and (self.guarded or on_failure == "undo")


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
