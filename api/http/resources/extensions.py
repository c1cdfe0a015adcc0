"""Keeps an extension from retrying failed jobs, and a member's from taking time that is promised to other work."""

from __future__ import annotations

import math
from collections.abc import Iterator

from rmctl.api.http import personal
from rmctl.api.http.services import Caller
from rmctl.controllers.workloads.spec_fields import ONE_SHOT_FIELDS, changed_fields
from rmctl.resources.defaults import EXTEND_MANAGER
from rmctl.resources.instants import rfc3339, timestamp
from rmctl.resources.kinds.bundle import Adjustment, Bundle, BundleSpec
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.pool_queue import Nomination
from rmctl.resources.model import updated
from rmctl.resources.owners import account_of
from rmctl.resources.records.allocation import Allocation
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource


def record_adjustment(tx: Tx, live: AnyResource, written: AnyResource, manager: str) -> AnyResource:
    """Mark an update that only extends jobs, or only changes the priority of a personal bundle."""
    if not isinstance(live, Bundle) or live.generation == written.generation:
        return written
    old, new = live.document, written.document
    names = {field.name for field in changed_fields(old, new)}
    names |= {name for name in ONE_SHOT_FIELDS if old.get(name) != new.get(name)}
    if (manager, names) == (EXTEND_MANAGER, {"timeLimitSeconds"}) or (names == {"priority"} and account_of(live)):
        adjustment = Adjustment(generation=written.generation, base=live.history_generation)
        return resources.replace_status(tx, written, updated(written.status, adjustment=adjustment))
    return written


def check_extension(tx: Tx, caller: Caller, live: AnyResource, spec: object) -> None:
    """Raise Denied if a member extends a job past the start of a nomination or reservation on one of its nodes."""
    if not (caller.is_member and isinstance(spec, BundleSpec)):
        return
    postponed = list(_postponed_allocations(tx, live, spec))
    for allocation, ends_at in postponed:
        others = ledger.list_allocations(tx, node=allocation.node)
        starts = (other.starts_at or 0 for other in others if other.owner.kind == "reservation")
        if any((allocation.ends_at or 0) <= start < ends_at for start in starts):
            problem = f"a reservation begins on {allocation.node} before then; ask an operator"
            raise personal.denied(caller, f"postpone the end of {allocation.owner}: {problem}")
    extended = [*_extended_allocations(tx, live, spec), *postponed]
    for nomination in _list_nominations(tx) if extended else ():
        nodes, start = {held.node for held in nomination.nodes}, nomination.start
        for allocation, ends_at in extended:
            if allocation.node in nodes and ends_at > (start or 0):
                when = "next" if start is None else f"at {rfc3339(start)}"
                problem = f"a queued job is due to start on {allocation.node} {when}; ask an operator"
                raise personal.denied(caller, f"extend the time limit of {allocation.owner}: {problem}")


def _extended_allocations(tx: Tx, bundle: AnyResource, spec: BundleSpec) -> Iterator[tuple[Allocation, float]]:
    """Yield the allocations that would last longer, each with its new end."""
    before = {entry.job_name: entry.time_limit_seconds or math.inf for entry in bundle.spec.jobs}
    limits = {entry.job_name: entry.time_limit_seconds or math.inf for entry in spec.jobs}
    for job in resources.children(tx, bundle.uid):
        if isinstance(job, Job) and (limit := limits.get(job.spec.entry, 0)) > before.get(job.spec.entry, math.inf):
            added = limit - (job.status.time_limit_seconds or before[job.spec.entry])
            allocations = (each for each in ledger.list_allocations(tx, uid=job.uid) if each.end_is_estimate)
            yield from ((each, (each.ends_at or 0) + added) for each in allocations)


def _postponed_allocations(tx: Tx, bundle: AnyResource, spec: BundleSpec) -> Iterator[tuple[Allocation, float]]:
    """Yield the allocations of the jobs whose `endDateTime` is postponed or removed, each with its latest end."""
    for job in resources.children(tx, bundle.uid):
        if isinstance(job, Job) and job.spec.end_date_time is not None:
            end = timestamp(text) if (text := spec.end_of(job.spec.entry)) else math.inf
            if end > job.spec.end_date_time and any(entry.job_name == job.spec.entry for entry in spec.jobs):
                allocations = (each for each in ledger.list_allocations(tx, uid=job.uid) if each.end_is_estimate)
                limit = (job.status.started_at or tx.now) + (job.spec.max_run_seconds or math.inf)
                yield from ((each, min(end + job.spec.stop_grace_seconds, limit)) for each in allocations)


def _list_nominations(tx: Tx) -> list[Nomination]:
    queues = (each.status.queue for kind in ("job", "reservation") for each in resources.list_all(tx, kind))
    return [queue.nomination for queue in queues if queue is not None and queue.nomination is not None]
