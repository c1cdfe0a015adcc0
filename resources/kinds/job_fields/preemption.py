"""The state of a preemptible job that holds capacity."""

from __future__ import annotations

from rmctl.resources.model import Frozen, Instant

PREEMPTIBLE_PRIORITY = -100
"""The default priority of a preemptible job, and the highest at which it is exempt from project limits."""


class PreemptionStatus(Frozen):
    """The terms on which a preemptible job holds its capacity."""

    queued_at: Instant
    """When the job started waiting for this capacity. It returns to the queue with that age if it is preempted."""
    exempt: bool = False
    """Whether the job has been exempt from a limit of its project. If so, it stays preemptible, at a priority of at
    most -100, until it gives up the capacity, even if its spec changes."""
    preempted_for: str | None = None
    """The job, reservation or drain that it is stopping for."""
