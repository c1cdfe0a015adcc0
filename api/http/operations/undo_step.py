"""A request to undo a resource, and the step that is chosen for it."""

from __future__ import annotations

from dataclasses import dataclass

from rmctl.api.http.operations.undo_counts import ScaledCounts
from rmctl.controllers.workloads.rollout.spec_fields import (
    SpecField,
)
from rmctl.resources.kinds.rollout import Restart
from rmctl.resources.names import Ref
from rmctl.store.resource_rows import AnyResource
from rmctl.store.specs.generations import Deleted, Generation


@dataclass(frozen=True)
class UndoRequest:
    """A request to revert one resource.

    Without `to`, it reverses the cause of the current rollout, or else restores the latest other spec that was ready.
    `expected_generation` is an optional precondition: the generation that the caller expects to be current.
    """

    ref: Ref
    to: int | None = None
    expected_generation: int | None = None
    automatic: bool = False
    """True for `onFailure: undo`, which never reverts a template."""
    kept: tuple[str, ...] = ()
    """The fields that an automatic undo with `to` leaves alone."""


@dataclass(frozen=True)
class UndoStep:
    """A resource and the generation to revert it to. `live` is None if the resource was deleted."""

    ref: Ref
    live: AnyResource | None
    deleted: Deleted | None
    target: Generation
    fields: tuple[str, ...] | None = None
    """The only fields to revert, or None for the whole spec."""
    restart: Restart | None = None
    """The unfinished restart to undo."""
    keeps_fields: bool = True
    """False to revert even the fields that an undo otherwise always keeps."""
    scaled: ScaledCounts = ScaledCounts()  # noqa: RUF009 - frozen
    trigger: str = ""
    warnings: tuple[str, ...] = ()
    kept: frozenset[SpecField] = frozenset()
    """Once the step has been written, the fields in which its spec differs from the target."""
