"""The only writer of a job's phase, and the table of its allowed transitions."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from rmctl.resources.kinds.job import JobStatus, Phase, Verdict
from rmctl.resources.model import updated

Transition = Callable[[JobStatus], JobStatus]

USUAL: Mapping[tuple[Phase, Phase], str] = {
    ("dormant", "pending"): "rmctl start",
    ("scheduled", "pending"): "start time nears",
    ("pending", "starting"): "placed",
    ("starting", "running"): "started",
    ("running", "completed"): "exit 0",
    ("running", "stopping"): "spec change, restart, migration or stop",
    ("stopping", "pending"): "next instance",
    ("stopping", "dormant"): "rmctl stop",
    ("running", "backoff"): "failure or lost node",
    ("starting", "backoff"): "failed start",
    ("backoff", "pending"): "within 60 s",
    ("running", "dropped"): "failure beyond the restart limit, or onRuntimeFailure: drop",
}
"""The transitions in the manual's picture, each with its cause. Run `docs/phase_picture.py` after a change."""
RARE: Mapping[tuple[Phase, Phase], str] = {
    ("pending", "running"): "a lost node has returned with the instance",
    ("stopping", "running"): "a move's new instance is running already",
    ("scheduled", "running"): "a restored server has learned of the start",
    ("pending", "backoff"): "the instance on a lost node has been given up",
    ("stopping", "backoff"): "the instance was stopped because it had failed",
    ("scheduled", "backoff"): "a restored server has learned of a failure",
}
FROM_ANY_PHASE: Mapping[Phase, str] = {
    "pending": "a new spec, a restart or a requeue",
    "starting": "the same, and a node is found in that reconcile",
    "scheduled": "a new start time or schedule",
    "stopping": "a deletion",
    "dormant": "rmctl stop",
    "completed": "the job's end time",
    "dropped": "a cancellation",
}


def is_allowed(before: Phase, after: Phase) -> bool:
    """Compare the stored phases of one reconcile, which may pass through others."""
    return before == after or after in FROM_ANY_PHASE or (before, after) in USUAL or (before, after) in RARE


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
