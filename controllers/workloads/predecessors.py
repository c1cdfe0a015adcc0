"""Finds the job that a new one may replace under another name, if the two must not run side by side."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from rmctl.controllers.runtime.reader import Reader
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job


def find_predecessor(job: Job, siblings: Sequence[Job], reader: Reader) -> Job | None:
    """Call this for a job that has never run. Any removed entry may be its old name, since a rename looks the same."""
    if job.spec.may_run_twice or job.deleting:
        return None
    replica = [other for other in siblings if other.spec.role == job.spec.role]
    if any(other.status.ever_ran for other in replica if other.spec.entry == job.spec.entry):
        return None
    remaining = {job.spec.entry, *(other.spec.entry for other in replica if not other.deleting)}
    removed = [other for other in replica if other.spec.entry not in remaining]
    return next((old for old in (*removed, *_list_in_pruned_bundles(job, reader)) if not old.spec.may_run_twice), None)


def _list_in_pruned_bundles(job: Job, reader: Reader) -> Iterator[Job]:
    """Yield the jobs with this entry and role in the bundles that its owner pruned when it created the job's bundle."""
    bundle = None if job.spec.node_service else reader.by_name(Bundle, job.spec.bundle, job.project)
    if bundle is None or bundle.owner is None:
        return
    for other in reader.owned(Bundle, bundle.owner):
        if other.deletion_timestamp == bundle.created_at:
            jobs = reader.owned(Job, other.uid)
            yield from (old for old in jobs if (old.spec.entry, old.spec.role) == (job.spec.entry, job.spec.role))
