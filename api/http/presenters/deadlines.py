"""The `why` section that says how long a job's instance has left to become ready, or to exit."""

from __future__ import annotations

from rmctl.api.http.presenters.report import Section
from rmctl.resources import conditions
from rmctl.resources.canonical_json import Document
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import utc_time
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_entry import DEFAULT_READY_GRACE_SECONDS, DEFAULT_STOP_GRACE_SECONDS
from rmctl.resources.records.effect_kinds import INSTANCE_STARTS
from rmctl.store import effects
from rmctl.store.db.transaction import Tx


def deadline_section(tx: Tx, job: Job) -> Section:
    row = _describe_deadline(tx, job)
    return Section("deadline", "Deadline", (row,) if row else ())


def _describe_deadline(tx: Tx, job: Job) -> str:
    status = job.status
    if status.phase == "stopping":
        grace = _started_spec(tx, job).get("stopGraceSeconds", DEFAULT_STOP_GRACE_SECONDS)
        if grace > DEFAULT_STOP_GRACE_SECONDS:
            return f"is killed if it has not exited {format_duration(grace)} after its stop signal (stopGraceSeconds)"
        return ""
    ready = conditions.find(status.conditions, "Ready")
    if ready is None or ready.reason != "Starting" or status.started_at is None:
        return ""
    started = _started_spec(tx, job)
    if (probe := started.get("readiness")) is None or "unhealthyAfterSeconds" in started:
        return ""
    deadline = status.started_at + probe.get("graceSeconds", DEFAULT_READY_GRACE_SECONDS)
    return f"fails if it is not ready by {utc_time(deadline)} (readiness.graceSeconds)"


def _started_spec(tx: Tx, job: Job) -> Document:
    """Return the spec that the current instance was started with. Both limits change only at the next start."""
    starts = (effect.request for effect in effects.list_of(tx, job.uid) if effect.kind in INSTANCE_STARTS)
    return next((start["spec"] for start in starts if start["instance"] == job.status.instance_id), {})
