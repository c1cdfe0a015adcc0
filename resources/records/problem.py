"""A problem of a resource, as its conditions report it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from rmctl.resources import conditions
from rmctl.resources.names import Ref
from rmctl.resources.records.progress import is_finished
from rmctl.resources.resource import Resource

WANTED = frozenset({"Ready", "Available", "Schedulable", "Booked", "Abortable", "HeadValid"})
"""Conditions that report a problem when they are not True. All others do so when they are True."""


class Problem(NamedTuple):
    """`since` in unix seconds."""

    ref: Ref
    uid: str
    condition: str
    reason: str
    message: str
    since: float
    labels: Mapping[str, str]
    unready: str = ""
    """Why the resource is not ready; empty if it is."""
    owner: str | None = None
    """The uid of the resource's owner."""


def problems_of(resource: Resource[Any, Any]) -> tuple[Problem, ...]:
    """One for each condition that is not as it should be. None if the resource is being deleted or is finished."""
    ready = conditions.find(resource.status.conditions, "Ready")
    if resource.deleting or (ready is not None and is_finished(resource.ref.kind, ready.reason)):
        return ()
    return tuple(
        Problem(
            resource.ref,
            resource.uid,
            one.type,
            one.reason,
            one.message,
            one.last_transition_time,
            resource.labels,
            "" if ready is None or ready.status == "True" else ready.message,
            resource.owner,
        )
        for one in resource.status.conditions
        if (one.status != "True") == (one.type in WANTED)
    )
