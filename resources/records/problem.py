"""A problem of a resource, as its conditions report it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from rmctl.resources.names import Ref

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
