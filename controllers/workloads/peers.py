"""Decides which peer address changes restart a job, and which jobs belong in a ready list."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from rmctl.controllers.runtime.pausing import was_paused
from rmctl.controllers.workloads.disruption.policy import Proceed, Subject, Wait, is_serving
from rmctl.resources import conditions
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.job_fields.references import LISTS, changed_peers, first_port, job_references, reference_of


def is_listed_as_ready(job: Job) -> bool:
    """Return True if the job belongs in a ready list. `is_serving` already excludes stopping instances."""
    return is_serving(job) and not job.deleting and bool(job.spec.requirements.reachable_ports(job.status.ports))


def awaits_placement(job: Job) -> bool:
    """Return True if the job needs a node, and no attempt to find one has been made yet."""
    is_held = job.spec.placing_stopped or job.status.verdict is not None or not job.spec.active or job.spec.is_cron
    return job.status.phase == "pending" and not job.status.plans and not is_held


def is_about_to_be_placed(job: Job) -> bool:
    """Return True if that attempt is not waiting for something else, such as a volume or another job."""
    ready = conditions.find(job.status.conditions, "Ready")
    return awaits_placement(job) and (ready is None or ready.reason == "Starting")


def restarting_peers(spec: JobSpec, before: Mapping[str, str]) -> list[str]:
    """Return the keys of the changed addresses that require a restart. `before` holds the instance's addresses.

    If the job has a reload signal, addresses that appear only in files cause a rewrite instead of a restart.
    """
    return restarting_references(spec, changed_peers(spec.peers, before))


def after_backup(job: Job, siblings: Iterable[Job], verdict: Proceed | Wait) -> Proceed | Wait:
    """Make a primary yield the permit to a backup job that is also waiting to restart for new addresses."""
    if isinstance(verdict, Wait) or not verdict.needs_permit or verdict.exempt or _goes_first(job.spec):
        return verdict
    backups = (other for other in siblings if other.spec.entry == job.spec.entry and _goes_first(other.spec))
    return next((Wait("Busy", Subject.of(backup)) for backup in backups if _awaits_address_restart(backup)), verdict)


def _goes_first(spec: JobSpec) -> bool:
    return spec.role == "backup" if spec.failover_seconds is None else spec.is_standby


def _awaits_address_restart(job: Job) -> bool:
    """Return True if the job's next reconcile will request a permit to restart for new addresses."""
    deferred = job.status.deferred
    if job.deleting or was_paused(job) or not is_serving(job):
        return False
    if deferred is not None:
        return (deferred.cause, deferred.reason) == ("addresses", "Busy")
    return job.status.observed_generation != job.generation and bool(restarting_peers(job.spec, job.status.peers))


def restarts_for_peers(spec: JobSpec, current: Collection[JobSpec], desired: Collection[JobSpec]) -> bool:
    """Return True if the job must restart because a sibling that it references changes its ports or count.

    `current` and `desired` hold the bundle's jobs before and after the change. Cron runs are never restarted.
    """
    changed = [key for key in spec.peers if _ports(key, spec.role, current) != _ports(key, spec.role, desired)]
    return not spec.is_cron and bool(restarting_references(spec, changed))


def _ports(key: str, role: str, jobs: Iterable[JobSpec]) -> dict[str, int | None]:
    """Return the first host port, if any, of each job in this replica that the reference matches."""
    reference = reference_of(key)
    return {
        job.job_name: first_port(job.requirements.reachable_ports())
        for job in jobs
        if job.role == role
        and reference.bundle in ("", job.bundle)
        and reference.job == (job.entry if reference.field in LISTS else job.job_name)
    }


def restarting_references(spec: JobSpec, changed: list[str]) -> list[str]:
    if not changed or spec.reload_signal is None:
        return changed
    fixed = {reference.key for reference in job_references(text for _, text in spec.texts_with_references())}
    return [key for key in changed if key in fixed]
