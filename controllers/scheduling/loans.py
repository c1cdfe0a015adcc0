"""The terms on which a preemptible job borrows capacity that a reservation has booked for later."""

from __future__ import annotations

from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.exits import MAX_WARNED_STOP_SECONDS

STOP_MARGIN_SECONDS = 5.0
"""The time for a stop command to arrive, and for the exit to be reported."""
MIN_LOAN_SECONDS = 10.0


def earliest_return(spec: JobSpec, now: float | None, protected_until: float | None = None) -> float | None:
    """Return the earliest time by which an instance that is placed now can have left, or None if it never borrows."""
    if not spec.preemptible or now is None:
        return None
    runs_until = max(now, spec.start_date_time or now) + MIN_LOAN_SECONDS
    return max(runs_until, protected_until or now) + notice_seconds(spec)


def gives_way_at(spec: JobSpec, allocation: Allocation) -> float | None:
    """Return when the job must be told to stop, or None if the allocation is not borrowed."""
    if allocation.tenure != "borrowed" or allocation.ends_at is None:
        return None
    return allocation.ends_at - notice_seconds(spec)


def notice_seconds(spec: JobSpec) -> float:
    warning = 0.0 if spec.warning is None else min(spec.warning.seconds, MAX_WARNED_STOP_SECONDS)
    return warning + spec.stop_grace_seconds + STOP_MARGIN_SECONDS
