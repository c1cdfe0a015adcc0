"""How a rollout relates to undo: whether its failure would be undone, and whether it is itself an undo."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.resources.records.image_pin import ImagePin
from rmctl.resources.resource import Resource


@dataclass(frozen=True)
class Change:
    """The writes behind the version that a bundle or node service is rolling out."""

    guarded: bool = False
    """`apply --undo-on-failure` wrote the owner or one of its templates, and the server is still watching it."""
    undo: bool = False
    """The latest write to the owner or its templates was an undo. It does not pause for a canary."""
    restorable: tuple[ImagePin, ...] = ()
    """For an undo, the digests of earlier versions, the best match first."""

    def undone_on_failure(self, on_failure: str) -> bool:
        """Given `update.onFailure`. If so, `update.minReadySeconds` defaults to 30."""
        return not self.undo and (self.guarded or on_failure == "undo")


def observe_change(owner: Resource[Any, Any], templates: Iterable[Resource[Any, Any]], reader: FleetReader) -> Change:
    """For `observe`. `templates` are the existing templates that the owner uses."""
    origins = [reader.origin(resource) for resource in (owner, *templates)]
    latest = max(origin.written_at for origin in origins)
    undo = any(origin.repeats is not None and origin.written_at == latest for origin in origins)
    restored = origins[0].repeats if origins[0].written_at == latest else None
    restorable = tuple(reader.pinned_images(owner.uid, restored)) if undo else ()
    return Change(any(origin.guarded for origin in origins), undo, restorable)
