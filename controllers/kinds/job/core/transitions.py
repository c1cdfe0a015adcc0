"""The only writer of a job's phase."""

from __future__ import annotations

from collections.abc import Callable

from rmctl.controllers.kinds.job.core import restart_fields
from rmctl.resources.kinds.job import JobStatus, Verdict
from rmctl.resources.model import updated

Transition = Callable[[JobStatus], JobStatus]


def to_pending(status: JobStatus) -> JobStatus:
    return updated(status, phase="pending")


def to_pending_without_backoff(status: JobStatus) -> JobStatus:
    return to_pending(restart_fields.cancel_restart(status))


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
    return updated(restart_fields.delay_start(status, until), phase="backoff")


def to_failed(status: JobStatus, verdict: Verdict) -> JobStatus:
    """Record a new verdict, which replaces any restart or retry that was due."""
    return updated(
        restart_fields.cancel_restart(status),
        phase="dropped",
        verdict=verdict,
        terminal=f"{verdict.reason}: {verdict.message}",
        retry=None,
    )


def back_to_failed(status: JobStatus) -> JobStatus:
    """Return to the job's existing verdict, once its instance has stopped or its retry has failed."""
    return updated(status, phase="dropped")
