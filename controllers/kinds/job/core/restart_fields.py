"""The only writer of the status fields that count a job's restarts and time the next one.

`restart_policy` decides whether there is a restart. It is owed from the exit until the next instance is placed, and
only then counts against the limit.
"""

from __future__ import annotations

from typing import Literal

from rmctl.resources.instants import whole_milliseconds
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.model import updated

MAX_BACKOFF_SECONDS = 60.0
Counter = Literal["failed", "lost", "reclaimed", "moved"]
"""The name of a counter in `status.restarts`."""


def delay_start(status: JobStatus, until: float) -> JobStatus:
    return updated(status, next_start_at=until)


def end_delay(status: JobStatus) -> JobStatus:
    return updated(status, next_start_at=None)


def owe_restart(status: JobStatus) -> JobStatus:
    return updated(status, owes_restart=True)


def cancel_restart(status: JobStatus) -> JobStatus:
    """The next start is neither delayed nor counted as a restart."""
    return updated(status, next_start_at=None, owes_restart=False)


def record_start(status: JobStatus, now: float) -> JobStatus:
    restarts = status.restarts
    if status.owes_restart:
        restarts = updated(restarts, at=(*restarts.at, now))
    return updated(status, restarts=restarts, next_start_at=None, owes_restart=False)


def increment(status: JobStatus, counter: Counter) -> JobStatus:
    count = getattr(status.restarts, counter) + 1
    return updated(status, restarts=updated(status.restarts, **{counter: count}))


def report_recent(status: JobStatus, times: tuple[float, ...], limit: int | None) -> JobStatus:
    return updated(status, restarts=updated(status.restarts, at=times, last_hour=len(times), ceiling=limit))


def forget_recent(status: JobStatus) -> JobStatus:
    """Give the job its whole restart limit again. The counters keep their totals."""
    return updated(status, restarts=updated(status.restarts, at=(), last_hour=0), owes_restart=False)


def after_clock_change(status: JobStatus, clock_set_at: float | None, now: float) -> JobStatus:
    """Adjust the status timestamps after a system clock change.

    Restarts from before the change are moved to the time of the change, so that they still count for a full hour. A
    start time that is now far in the future is capped at the maximum backoff.
    """
    if clock_set_at is None:
        return status
    changed = whole_milliseconds(clock_set_at)
    restarts = tuple(at if changed <= at <= now else min(changed, now) for at in status.restarts.at)
    start = None if status.next_start_at is None else min(status.next_start_at, now + MAX_BACKOFF_SECONDS)
    return updated(status, restarts=updated(status.restarts, at=restarts), next_start_at=start)
