"""What an operator grants to a member's bundle covers only the work that the bundle had then."""

from __future__ import annotations

import math

from rmctl.api.http.services import Caller
from rmctl.api.http.write_rules.extensions import record_adjustment
from rmctl.api.http.write_rules.job_writes import VERBS_MANAGER
from rmctl.controllers.admission.expanded_jobs import expected_jobs
from rmctl.controllers.admission.lookups import Lookups
from rmctl.controllers.planning.bundle_change import BundleChange
from rmctl.controllers.workloads.one_offs import keeps_result
from rmctl.resources.canonical_json import without
from rmctl.resources.instants import is_new, timestamp
from rmctl.resources.kinds.bundle import Bundle, BundleSpec
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.job_entry import JobEntry
from rmctl.resources.kinds.job_fields.preemption import PREEMPTIBLE_PRIORITY
from rmctl.resources.owners import account_of
from rmctl.resources.status.endings import ending_of
from rmctl.resources.values import changed
from rmctl.store import resources, tasks
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource


def granted_entries(spec: BundleSpec, before: BundleSpec) -> dict[str, JobEntry]:
    """Return the earlier version of each entry that is still the same work, by name. Grants cover only these."""
    if spec.resilience_policy is not None and before.resilience_policy is None:
        return {}
    earlier = {entry.job_name: entry for entry in before.jobs}
    pairs = ((entry, earlier[entry.job_name]) for entry in spec.jobs if entry.job_name in earlier)
    return {old.job_name: old for new, old in pairs if new.job_count <= old.job_count and _size(new) == _size(old)}


def _size(entry: JobEntry) -> tuple[object, ...]:
    """Return what decides how much an entry's job holds, and how often. A member can change its program anyway."""
    slots = entry.count if entry.tasks and "count" in entry.model_fields_set else None
    return entry.requirements, entry.exclusive, entry.tasks, slots, entry.schedule


def outgrows_priority(caller: Caller | None, spec: object, before: object) -> bool:
    """Return True if a member's spec keeps a granted priority, but has more work or more time."""
    if not (caller and caller.is_member and isinstance(spec, BundleSpec) and isinstance(before, BundleSpec)):
        return False
    if not 0 < spec.priority <= before.priority:
        return False
    granted = granted_entries(spec, before)
    for entry in spec.jobs:
        old = granted.get(entry.job_name)
        if old is None or (entry.time_limit_seconds or math.inf) > (old.time_limit_seconds or math.inf):
            return True
        if _end_time(spec, entry) > _end_time(before, old):
            return True
    return False


def _end_time(spec: BundleSpec, entry: JobEntry) -> float:
    text = spec.end_of(entry.job_name)
    return timestamp(text) if text else math.inf


def reruns_with_priority(tx: Tx, caller: Caller | None, live: AnyResource, spec: object, lookups: Lookups) -> bool:
    """Return True if a member's valid spec keeps a granted priority, and would run a finished job or task again."""
    if not (caller and caller.is_member and isinstance(live, Bundle) and isinstance(spec, BundleSpec)):
        return False
    if spec.priority <= 0:
        return False
    bundle, jobs = changed(live, spec=spec), {job.name: job for job in _list_jobs(tx, live)}
    change = BundleChange(bundle, expected_jobs(live.ref, spec, lookups, account_of(live)), jobs, tx.now)
    if any(ending_of(job) is not None for job, _ in change.updated):
        return True
    retries = spec.model_copy(update={"priority": live.spec.priority}) != live.spec
    for job in jobs.values():
        ending = ending_of(job)
        if retries and ending is not None and ending.how == "failed" and not keeps_result(bundle, job):
            return True
    return any(reruns_job(tx, job, spec) for job in jobs.values())


def reruns_job(tx: Tx, job: AnyResource, spec: BundleSpec | JobSpec) -> bool:
    """Return True if the spec has a new restart request that applies to finished work."""
    if not isinstance(job, Job):
        return False
    if job.spec.tasks is None:
        return ending_of(job) is not None and is_new(spec.restarted_at, job.spec.restarted_at)
    counts = tasks.get_counts(tx, job.uid)
    if is_new(spec.rerun_at, job.spec.rerun_at):
        return counts.completed + counts.failed > 0
    return counts.failed > 0 and is_new(spec.retried_at, job.spec.retried_at)


def revoke_priority(tx: Tx, caller: Caller, job: AnyResource) -> list[str]:
    """Take a granted priority from the bundle whose job a member is running again, and return the warning.

    The jobs lose it in the same transaction, or the rerun could be placed before the bundle is reconciled.
    """
    bundle = resources.by_uid(tx, job.owner) if caller.is_member and job.owner else None
    if not isinstance(bundle, Bundle) or bundle.deleting:
        return []
    if bundle.spec.priority > 0:
        written = resources.replace(tx, bundle, document=without(bundle.document, "priority"))
        record_adjustment(tx, bundle, written, VERBS_MANAGER)
    for each in _list_jobs(tx, bundle):
        if each.spec.priority > 0:
            default = {"priority": PREEMPTIBLE_PRIORITY} if each.spec.preemptible else {}
            resources.replace(tx, each, document=without(each.document, "priority") | default)
    granted = max(bundle.spec.priority, job.spec.priority)
    return [describe_lapse(granted)] if granted > 0 else []


def describe_lapse(priority: int) -> str:
    remedy = "ask an operator to grant it again"
    return f"spec.priority: the priority {priority} was granted for other work, and has lapsed; {remedy}"


def _list_jobs(tx: Tx, bundle: Bundle) -> list[Job]:
    return [job for job in resources.children(tx, bundle.uid) if isinstance(job, Job) and not job.deleting]
