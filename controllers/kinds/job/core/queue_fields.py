"""The only writer of the status fields that hold a job's place in the backlog, and its attempts to get a node."""

from __future__ import annotations

from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.kinds.pool_queue import QueueStatus
from rmctl.resources.model import updated


def wait_since(status: JobStatus, since: float) -> JobStatus:
    """Set the job's age, which orders it among the waiting jobs of its priority."""
    return updated(status, waiting_since=since)


def lose_place(status: JobStatus) -> JobStatus:
    return updated(status, waiting_since=None)


def leave_backlog(status: JobStatus) -> JobStatus:
    return updated(status, waiting_since=None, planned_at=None, plans=0)


def take_place_of(status: JobStatus, other: JobStatus) -> JobStatus:
    return updated(
        status, waiting_since=other.waiting_since, planned_at=other.planned_at, plans=other.plans, queue=other.queue
    )


def record_failed_attempt(status: JobStatus, now: float) -> JobStatus:
    return updated(status, planned_at=now, plans=status.plans + 1)


def record_yielded_attempt(status: JobStatus, now: float) -> JobStatus:
    """The job has found a node but left it to another job, which is not a failure."""
    return updated(status, planned_at=now)


def assume_failed_attempts(status: JobStatus, count: int) -> JobStatus:
    return updated(status, plans=count)


def report_queue(status: JobStatus, queue: QueueStatus | None) -> JobStatus:
    """Every reconcile begins without a queue status, so a nomination lasts only while a step reports it again."""
    return updated(status, queue=queue)
