"""Which changes of other jobs' addresses restart a job, and which jobs belong in a ready list."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from rmctl.controllers.disruption import Go, Wait, is_serving
from rmctl.controllers.runtime.pausing import was_paused
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.job_references import LISTS, changed_peers, job_references, reference_of


def is_listed_as_ready(job: Job) -> bool:
    """An instance that is about to stop is no longer the job's current one, unless the whole job is being deleted."""
    return is_serving(job) and not job.deleting and bool(job.status.ports)


def restarting_peers(spec: JobSpec, before: Mapping[str, str]) -> list[str]:
    """The keys of changed addresses for which an instance that was started with those `before` has to restart.

    With a reload signal, files are written again instead.
    """
    return _restarting(spec, changed_peers(spec.peers, before))


def after_backup(job: Job, siblings: Iterable[Job], answer: Go | Wait) -> Go | Wait:
    """A primary leaves the permit to a job of the backup replica that is in line to restart for new addresses too."""
    if isinstance(answer, Wait) or not answer.needs_permit or answer.exempt or job.spec.role != "primary":
        return answer
    backups = (other for other in siblings if (other.spec.role, other.spec.entry) == ("backup", job.spec.entry))
    return next((Wait("Busy", backup) for backup in backups if _is_in_line(backup)), answer)


def _is_in_line(job: Job) -> bool:
    """Whether its next reconcile will ask for a permit for an address restart."""
    deferred = job.status.deferred
    if job.deleting or was_paused(job) or not is_serving(job):
        return False
    if deferred is not None:
        return (deferred.cause, deferred.reason) == ("addresses", "Busy")
    return job.status.observed_generation != job.generation and bool(restarting_peers(job.spec, job.status.peers))


def restarts_for_peers(spec: JobSpec, present: Collection[JobSpec], wanted: Collection[JobSpec]) -> bool:
    """Whether a job restarts because jobs of its bundle that it refers to get other ports, or another count.

    `present` and `wanted` are all jobs of the bundle, before and after a change. A run by the clock is not restarted.
    """
    changed = [key for key in spec.peers if _ports(key, spec.role, present) != _ports(key, spec.role, wanted)]
    return not spec.by_clock and bool(_restarting(spec, changed))


def _ports(key: str, role: str, jobs: Iterable[JobSpec]) -> dict[str, list[str]]:
    """The number of the first host port, if there is one, of each job of this copy that a reference names."""
    reference = reference_of(key)
    return {
        job.job_name: [port.partition("/")[0] for port in job.requirements.host_ports[:1]]
        for job in jobs
        if job.role == role
        and reference.bundle in ("", job.bundle)
        and reference.job == (job.entry if reference.field in LISTS else job.job_name)
    }


def _restarting(spec: JobSpec, changed: list[str]) -> list[str]:
    if not changed or spec.reload_signal is None:
        return changed
    fixed = {reference.key for reference in job_references(text for _, text in spec.texts_with_references())}
    return [key for key in changed if key in fixed]
