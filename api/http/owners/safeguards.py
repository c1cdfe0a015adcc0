"""Refuses an owner's writes where a command would only warn, because nobody is there to read the warning."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from rmctl.api.http.problems import Problem, conflict
from rmctl.api.http.resources.writes import WriteResult
from rmctl.api.http.write_rules.references import References
from rmctl.api.http.write_rules.volumes import MAX_NAMED, list_jobs
from rmctl.controllers.admission.expanded_jobs import expected_jobs
from rmctl.controllers.fleet.protected_jobs import find_protection
from rmctl.resources.commands import quoted
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.labels import KEEP_ANNOTATION
from rmctl.resources.names import Ref, job_ref, to_display_name
from rmctl.resources.records.messages import abridged
from rmctl.resources.validation import Invalid
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource

MAX_CHANGES_PER_MINUTE = 5
UNSTABLE_HINT = "check that reconcile does not write a time or a random value"


class MustWait(Problem):
    """A valid write to one resource, which has to wait for time to pass or for someone to act."""

    def __init__(self, ref: Ref, message: str, *, hint: str) -> None:
        problem = conflict(ref, message)
        super().__init__(problem.code, problem.reason, problem.message, ref=ref, hint=hint)


def check_rate(tx: Tx, ref: Ref, written_at: Iterable[float], *, hint: str = UNSTABLE_HINT) -> list[float]:
    """Return the times of the last minute's writes. Raises MustWait if there may not be another one yet."""
    recent = _in_last_minute(tx, written_at)
    if is_at_rate_limit(tx, recent):
        message = f"keeps changing: the limit is {MAX_CHANGES_PER_MINUTE} changes per minute"
        raise MustWait(ref, message, hint=hint)
    return recent


def is_at_rate_limit(tx: Tx, written_at: Iterable[float]) -> bool:
    return len(_in_last_minute(tx, written_at)) >= MAX_CHANGES_PER_MINUTE


def _in_last_minute(tx: Tx, times: Iterable[float]) -> list[float]:
    return [at for at in times if tx.now - 60 < at <= tx.now]


def check_update(tx: Tx, before: AnyResource, result: WriteResult, *, with_data: bool) -> None:
    """Raise MustWait if a write has removed a protected job or a volume."""
    check_ended_jobs(tx, result)
    if with_data:
        return
    dropped = _declared_volumes(tx, before) - _declared_volumes(tx, result.resource)
    dropped |= {lost.ref(before.project).name for lost in result.interrupted.volumes}
    if dropped:
        allow = f'call ctx.prune("{before.ref.kind}", with_data=True)'
        hint = f"keep them in the spec, apply the change yourself with --force-conflicts, or {allow}"
        raise MustWait(before.ref, f"would lose volumes: {_describe(dropped)}", hint=hint)


def check_ended_jobs(tx: Tx, result: WriteResult) -> None:
    """A restart waits for a protection by itself, but the removal of a job does not."""
    ref = result.resource.ref
    for ended in result.interrupted.ends:
        if isinstance(job := resources.find(tx, job_ref(ended.job, ref.project)), Job):
            _check_unprotected(tx, ref, job)


def check_deletion(tx: Tx, child: AnyResource, *, with_data: bool) -> None:
    """Raise MustWait if the child, or anything that is deleted with it, has a protected job or a volume."""
    volumes: set[str] = set()
    for resource in (child, *resources.list_cascade(tx, child)):
        volumes |= _declared_volumes(tx, resource)
        for job in list_jobs(tx, resource.uid):
            _check_unprotected(tx, child.ref, job)
            volumes |= {*_volumes_of(job.spec), *job.status.image_volumes}
    if volumes and not with_data:
        keep = quoted("annotate", child.ref, f"{KEEP_ANNOTATION}=true")
        hint = f"run {quoted('delete', child.ref)}, or {keep} to keep it running without its owner"
        raise MustWait(child.ref, f"is not pruned, because it has volumes: {_describe(volumes)}", hint=hint)


def _check_unprotected(tx: Tx, written: Ref, job: Job) -> None:
    protection = find_protection(tx, job)
    if protection is not None:
        message = f"the change would stop {job.ref}, which is protected until {rfc3339(protection.until)}"
        clear = quoted("protect", protection.by, "--clear", project=job.project)
        raise MustWait(written, message, hint=f"wait, or run {clear}")


def _declared_volumes(tx: Tx, resource: AnyResource) -> set[str]:
    """Include the volumes that have no data yet, since a job may be about to write some."""
    if isinstance(resource, Bundle):
        with suppress(Invalid):  # its template is gone, and the callers also check its existing jobs
            jobs = expected_jobs(resource.ref, resource.spec, References(tx))
            return {name for job in jobs for name in _volumes_of(job.spec)}
    return set()


def _volumes_of(spec: JobSpec) -> set[str]:
    return {stored for name, stored in spec.volumes.items() if name not in spec.used_volumes}


def _describe(volumes: Iterable[str]) -> str:
    return abridged(sorted(to_display_name("volume", name) for name in volumes), MAX_NAMED)
