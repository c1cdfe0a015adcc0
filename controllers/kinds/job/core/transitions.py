"""The only writer of a job's phase, with the fields that change together with it."""

from __future__ import annotations

from collections.abc import Callable

from rmctl.resources.kinds.job import JobStatus, Verdict
from rmctl.resources.model import updated

Transition = Callable[[JobStatus], JobStatus]


def to_pending(status: JobStatus) -> JobStatus:
    return updated(status, phase="pending")


def to_pending_without_backoff(status: JobStatus) -> JobStatus:
    """The next start is neither delayed nor counted as a restart."""
    return updated(status, phase="pending", next_start_at=None, owes_restart=False)


def to_pending_without_verdict(status: JobStatus) -> JobStatus:
    return updated(status, phase="pending", verdict=None, terminal=None, retry=None)


def to_dormant(status: JobStatus) -> JobStatus:
    return updated(status, phase="dormant")


def to_scheduled(status: JobStatus) -> JobStatus:
    return updated(status, phase="scheduled")


def to_starting(status: JobStatus) -> JobStatus:
    return updated(status, phase="starting")


def to_running(status: JobStatus) -> JobStatus:
    return updated(status, phase="running")


def to_stopping(status: JobStatus) -> JobStatus:
    return updated(status, phase="stopping")


def to_completed(status: JobStatus) -> JobStatus:
    return updated(status, phase="completed")


def to_backoff(status: JobStatus, until: float) -> JobStatus:
    return updated(status, phase="backoff", next_start_at=until)


def to_failed(status: JobStatus, verdict: Verdict) -> JobStatus:
    """Record a new verdict, which replaces any restart or retry that was due."""
    return updated(
        status,
        phase="dropped",
        verdict=verdict,
        terminal=f"{verdict.reason}: {verdict.message}",
        retry=None,
        next_start_at=None,
        owes_restart=False,
    )


def back_to_failed(status: JobStatus) -> JobStatus:
    """Return to the job's existing verdict, once its instance has stopped or its retry has failed."""
    return updated(status, phase="dropped")
