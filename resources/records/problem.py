"""Resource problems, as reported by conditions."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from rmctl.resources.names import Ref
from rmctl.resources.reasons import Nature

POSITIVE_CONDITIONS = frozenset(
    {"Ready", "Available", "Schedulable", "Booked", "Abortable", "HeadValid", "Complete", "Survives"}
)
"""Conditions that indicate a problem when they are not True. All others indicate a problem when they are True."""
DISK_FULL, WRITE_FAILED, DISK_LOW, CLOCK_CHANGED = "DiskFull", "WriteFailed", "DiskLow", "ClockChanged"
TASK_FAILING = "TaskFailing"
SERVER_DELAYS: dict[str, float] = {DISK_FULL: 10, WRITE_FAILED: 30, DISK_LOW: 0, CLOCK_CHANGED: 0, TASK_FAILING: 60}
"""The reasons for the server's own problems, each with an alert's default delay in seconds."""


class Root(NamedTuple):
    """A problem's root cause, which may be its own resource. `summary` describes the whole incident."""

    ref: Ref
    reason: str
    summary: str
    key: str = ""


class ProblemCondition(NamedTuple):
    """A condition that indicates a problem. `since` is in Unix seconds."""

    ref: Ref
    uid: str
    condition: str
    reason: str
    message: str
    since: float
    labels: Mapping[str, str]
    unready: str = ""
    """Why the resource is not ready, or empty if it is ready."""
    owner: str | None = None
    """The uid of the resource's owner."""
    root: Root | None = None
    """Unset if the resource is ready, or is only waiting."""
    key: str = ""
    """The name that users know, if it is not the stored one."""
    nature: Nature = "blocked"
    """The nature of the resource's verdict."""
    is_planned: bool = False
    """True if it is expected to be unready for a while: a job's first start, or a drained node that has gone down."""
