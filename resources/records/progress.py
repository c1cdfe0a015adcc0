"""Determines from the Ready reason whether a finite resource, such as a drain, has finished."""

from __future__ import annotations

from collections.abc import Mapping

QUEUED = "Queued"
"""The Ready reason of a job, bundle or reservation that is waiting its turn in a pool with `queue`."""
ENDED_PHASES = ("completed", "dropped")
"""The phases of a job that does not run again by itself."""
FINISHED: Mapping[str, frozenset[str]] = {
    "reservation": frozenset({"Expired"}),
    "migration": frozenset({"Done", "Aborted", "Lost"}),
    "drain": frozenset({"Done", "Cancelled"}),
    "interruption": frozenset({"NodeGone", "Lapsed", "Withdrawn"}),
}
"""The Ready reasons that indicate that a resource has finished, by kind.

A partial drain is not finished, because its node stays cordoned until an operator intervenes. Neither is an
interruption whose jobs have moved, because the instance still exists.
"""
IN_PROGRESS: Mapping[str, frozenset[str]] = {
    "job": frozenset({QUEUED, "WaitingForJob", "WaitingForGang", "WaitingForReservation", "Protected"}),
    "bundle": frozenset({QUEUED, "WaitingForJob", "WaitingForReservation", "Protected"}),
    "node-service": frozenset({"Protected"}),
    "template": frozenset({"Protected"}),
    "reservation": frozenset({"NotYet", QUEUED}),
    "migration": frozenset(
        {"Pending", "Placing", "Preparing", "StartingTarget", "AwaitingTarget", "Cutover", "StoppingSource"}
    ),
    "drain": frozenset({"Migrating", "Terminating"}),
    "interruption": frozenset({"Draining"}),
}
"""The Ready reasons that indicate work in progress, by kind. This includes waiting in a queue or for a start time."""
NONE: frozenset[str] = frozenset()


def is_finished(kind: str, reason: str) -> bool:
    """Return True if the resource has finished, and is therefore omitted from listings."""
    return reason in FINISHED.get(kind, NONE)


def is_queued(kind: str, reason: str) -> bool:
    """Return True if the resource is waiting its turn. Custom kinds may use the same reason for something else."""
    return reason == QUEUED and reason in IN_PROGRESS.get(kind, NONE)


def is_protected(kind: str, reason: str) -> bool:
    """Return True if a change to the resource is waiting for a protection to end."""
    return reason == "Protected" and is_in_progress(kind, reason)


def is_in_progress(kind: str, reason: str) -> bool:
    return reason in IN_PROGRESS.get(kind, NONE)
