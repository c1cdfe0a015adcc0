"""Finds the job that a new one may replace under another name, if the two must not run side by side."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from rmctl.controllers.runtime.reader import Reader
from rmctl.controllers.workloads.disruption.policy import is_protected
from rmctl.controllers.workloads.one_offs import is_one_off
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.job_entry import JobEntry
from rmctl.resources.records.images import name_of
from rmctl.resources.spec_index import deleting_in


def find_predecessor(job: Job, siblings: Sequence[Job], reader: Reader) -> Job | None:
    """Call this for a job that has never run. Any removed entry may be its old name, since a rename looks the same."""
    protections = [other for other in siblings if other.status.protection is not None]
    if job.deleting or (job.spec.may_run_twice and not protections and job.status.wait is None):
        return None  # the usual case, which must stay cheap in a large bundle
    replica = [other for other in siblings if other.spec.role == job.spec.role]
    if any(other.status.ever_ran for other in replica if other.spec.entry == job.spec.entry):
        return None
    if (protected := _find_protected(job, replica, reader)) is not None or job.spec.may_run_twice:
        return protected
    remaining = {job.spec.entry, *(other.spec.entry for other in replica if not other.deleting)}
    removed = [other for other in replica if other.spec.entry not in remaining]
    return next((old for old in (*removed, *_list_in_other_bundles(job, reader)) if not old.spec.may_run_twice), None)


def _find_protected(job: Job, replica: Sequence[Job], reader: Reader) -> Job | None:
    """Return a job of a removed entry that is protected, or has yet to stop after this job has waited for that.

    Even a job that may run twice must not do so for hours. A rollout keeps the old job until the new one is ready.
    """
    awaited = () if job.status.wait is None else job.status.wait.on
    candidates = [other for other in replica if is_protected(other) or str(other.ref) in awaited]
    bundle = reader.by_name(Bundle, job.spec.bundle, job.project) if candidates else None
    if bundle is None:
        return None
    entries = {entry.job_name for entry in bundle.spec.jobs}
    for old in (other for other in candidates if other.spec.entry not in entries):
        is_kept_for_job = bundle.status.rollout.is_active and old.spec.may_run_twice and not old.deleting
        if is_protected(old) or not is_kept_for_job:
            return old
    return None


def _list_in_other_bundles(job: Job, reader: Reader) -> Iterator[Job]:
    """Yield the jobs that this one resembles, in the bundles that are being deleted and have the same owner, if any.

    A name such as `web` proves little, and waiting for an unrelated job would spread the outage of its node.
    """
    spec = job.spec
    bundle = None if spec.node_service or is_one_off(spec) else reader.by_name(Bundle, spec.bundle, job.project)
    if bundle is None:
        return
    for other in reader.by_hidden_label(Bundle, deleting_in(job.project)):
        if other.owner != bundle.owner:
            continue
        jobs = (old for old in reader.owned(Job, other.uid) if old.spec.role == spec.role)
        if other.deletion_timestamp == bundle.created_at:  # one write has pruned it, and created the job's bundle
            yield from (old for old in jobs if old.spec.entry == spec.entry or is_same_program(old.spec, spec))
        elif bundle.owner is None and _is_single_service(spec):  # an owner renames in one write
            yield from (old for old in jobs if old.spec.entry == spec.entry and is_same_program(old.spec, spec))


def _is_single_service(spec: JobSpec) -> bool:
    """Finite work is submitted again and again under new names, and each bundle has its own scoped volumes."""
    return spec.on_disconnect != "replace" and (spec.is_cron or not spec.runs_to_completion)


def is_same_program(old: JobSpec | JobEntry, new: JobSpec | JobEntry) -> bool:
    """Return True if both have the same command and image, whatever the image's tag or digest."""
    is_same = old.command == new.command and name_of(old.image or "") == name_of(new.image or "")
    return is_same and bool(new.command or new.image)
