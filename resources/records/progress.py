"""Determines from the Ready reason whether a finite resource, such as a drain, has finished."""

from __future__ import annotations

from typing import Final

from rmctl.resources.reasons import nature_of

QUEUED: Final = "Queued"
"""The Ready reason of a job, bundle or reservation that is waiting its turn in a pool with `queue`."""
ENDED_PHASES = ("completed", "dropped")
"""The phases of a job that does not run again by itself."""


def is_queued(kind: str, reason: str) -> bool:
    """Return True if the resource is waiting its turn. Custom kinds may use the same reason for something else."""
    return reason == QUEUED and nature_of(kind, reason) == "waiting"


def is_protected(kind: str, reason: str) -> bool:
    """Return True if a change to the resource is waiting for a protection to end."""
    return reason == "Protected" and nature_of(kind, reason) == "waiting"
