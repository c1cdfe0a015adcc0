"""Reports a bundle's entries with `count: 0`. The bundle is ready only once their jobs have stopped."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.kinds.bundle.view import is_ready
from rmctl.controllers.messages import scaled_to_zero
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.model import updated
from rmctl.resources.names import job_display_name
from rmctl.resources.reasons import PROTECTED

RESTING_PHASES = ("dormant", "completed", "dropped")


def with_entries_at_zero(ready: Condition, bundle: Bundle, jobs: Sequence[Job]) -> Condition:
    """Amend a Ready condition that has nothing else to report. `jobs` includes those that are being deleted."""
    entries = bundle.spec.entries_at_zero
    remaining = [job for job in jobs if job.spec.entry in entries and job.status.phase not in RESTING_PHASES]
    is_only_change = ready.reason == "Starting" and all(job.spec.entry in entries or is_ready(job) for job in jobs)
    if remaining and (ready.status == "True" or is_only_change):
        return _describe_remaining(remaining[0])
    if ready.status != "True":
        return ready
    if waking := [job for job in jobs if job.spec.scaled_to_zero and job.spec.entry not in entries]:
        return condition("Ready", False, "Starting", f"is scaling {waking[0].spec.entry} up from zero")
    if not entries:
        return ready
    others = [entry for entry in bundle.spec.jobs if entry.count]
    is_idle = ready.reason == "Dormant" if others else ready.reason != "Completed"
    if is_idle and all(entry.start_mode == "manual" for entry in others):
        return condition("Ready", True, "ScaledToZero", scaled_to_zero(bundle.ref, entries[0]))
    return updated(ready, message=f"{ready.message}; scaled to zero: {', '.join(entries)}")


def _describe_remaining(job: Job) -> Condition:
    scaling = f"is scaling {job.spec.entry} to zero"
    name = job_display_name(job.name)
    deferred = job.status.deferred
    if deferred is not None and deferred.reason == PROTECTED:
        return condition("Ready", False, PROTECTED, f"{scaling}: {deferred.message}")
    if job.spec.runs_to_completion and job.status.phase == "running" and not job.deleting:
        return condition("Ready", False, "Stopping", f"{scaling}: waiting for {name} to finish its run")
    return condition("Ready", False, "Stopping", f"{scaling}: {name} {job.blocker_for('Deleting') or 'is stopping'}")
