"""The part of a job's status that is visible to its owner, a bundle or node service.

The owner is enqueued when the summary changes, and reads its jobs through that same summary. Reading any other field
raises AttributeError, so a field that is missing from the summary cannot silently leave the owner's status stale.
"""

from __future__ import annotations

from operator import attrgetter
from typing import Any, NamedTuple

from rmctl.resources.conditions import Condition
from rmctl.resources.kinds.job import (
    Blocker,
    Clock,
    Deferral,
    Flap,
    Job,
    JobStatus,
    LastExit,
    Permit,
    Restarts,
    Retry,
    Verdict,
)
from rmctl.resources.kinds.job_fields.control import Cancellation, Control
from rmctl.resources.kinds.job_fields.probe_trial import ProbeTrial
from rmctl.resources.kinds.job_fields.protection import Protection
from rmctl.resources.kinds.job_fields.startup import Startup
from rmctl.resources.kinds.job_fields.survivor import Survivor
from rmctl.resources.values import changed


class JobSummary(NamedTuple):
    plans: bool
    """Whether placement has been attempted. The attempt count is hidden, since it changes with every attempt."""
    has_lingering_move: bool
    phase: str
    observed_generation: int
    history_generation: int
    run_fingerprint: str
    run_generation: int
    attempt: int
    survivor: Survivor | None
    image_digest: str | None
    restarted_at: float | None
    node: str | None
    zone: str | None
    address: str | None
    ports: tuple[str, ...]
    local_edge_ports: tuple[str, ...] | None
    listeners: dict[str, float] | None
    peers: dict[str, str]
    ready_at: float | None
    startup: Startup | None
    has_slow_start: bool
    kept: bool
    kept_references: tuple[str, ...]
    flap: Flap | None
    cutover_at: float | None
    hold_until: float | None
    data_node: str | None
    fallback_directories: dict[str, str] | None
    shares_replica: bool
    image_volumes: tuple[str, ...]
    ever_ran: bool
    owes_restart: bool
    consecutive_failures: int
    verdict: Verdict | None
    retry: Retry | None
    proven_version: str | None
    proof_started_at: float | None
    probe_trial: ProbeTrial | None
    terminal: str | None
    cancellation: Cancellation | None
    requests: tuple[Control, ...]
    ended: bool
    blocker: Blocker | None
    restarts: Restarts
    last_exit: LastExit | None
    deferred: Deferral | None
    disruption: Permit | None
    protection: Protection | None
    schedule: Clock | None
    conditions: tuple[Condition, ...]


_copied_fields = attrgetter(*JobSummary._fields[2:])


def summarized(job: Job) -> Job:
    """Return the job with its status replaced by the summary."""
    return changed(job, status=_summary(job.status))  # type: ignore[arg-type]  # so that reading another field fails


def summary_changed(_owner: Any, before: Job, after: Job) -> bool:
    return _summary(before.status) != _summary(after.status)


def _summary(status: JobStatus) -> JobSummary:
    has_lingering_move = status.move is not None and status.has_lingering_move  # most writes skip the call
    return JobSummary(status.plans > 0, has_lingering_move, *_copied_fields(status))
