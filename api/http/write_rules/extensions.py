"""Keeps an extension from retrying failed jobs, and a member's from taking time that is promised to other work."""

from __future__ import annotations

import math
from collections.abc import Iterator

from rmctl.api.http.access import personal
from rmctl.api.http.services import Caller
from rmctl.controllers.workloads.rollout.spec_fields import ONE_SHOT_FIELDS, changed_fields
from rmctl.placement.wording import drained_at
from rmctl.resources.defaults import EXTEND_MANAGER
from rmctl.resources.instants import rfc3339, timestamp
from rmctl.resources.kinds.bundle import Adjustment, Bundle, BundleSpec
from rmctl.resources.kinds.drain import Drain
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
    if manager != EXTEND_MANAGER and account_of(live) is None:
        return written
    old, new = live.document, written.document
    names = {field.name for field in changed_fields(old, new)}
    names |= {name for name in ONE_SHOT_FIELDS if old.get(name) != new.get(name)}
    if manager == EXTEND_MANAGER and written.spec.priority < live.spec.priority:
        names.discard("priority")  # a granted one has lapsed
    if names != {"timeLimitSeconds" if manager == EXTEND_MANAGER else "priority"}:
        return written
    adjustment = Adjustment(generation=written.generation, base=live.history_generation)
    return resources.replace_status(tx, written, updated(written.status, adjustment=adjustment))


def check_extension(tx: Tx, caller: Caller, live: AnyResource, spec: object) -> None:
    """Raise Denied if a member extends a job past the start of a reservation or nomination on one of its nodes."""
    if not (caller.is_member and isinstance(spec, BundleSpec)):
        return
    extended = list(_extended_allocations(tx, live, spec))
    nominations = _list_nominations(tx) if extended else []
    for allocation, ends_at in extended:
        if obstacle := _find_obstacle(tx, allocation, ends_at, nominations):
            raise personal.denied(caller, f"extend {allocation.owner}: {obstacle}; ask an operator")


def _extended_allocations(tx: Tx, bundle: AnyResource, spec: BundleSpec) -> Iterator[tuple[Allocation, float]]:
    """Yield the allocations that would last longer, each with its new end."""
    for job in resources.children(tx, bundle.uid):
        if isinstance(job, Job) and (end := _latest_end(job, spec, tx.now)) > _latest_end(job, bundle.spec, tx.now):
            yield from ((each, end) for each in ledger.list_allocations(tx, uid=job.uid))


def _latest_end(job: Job, spec: BundleSpec, now: float) -> float:
    """Return when this spec's time limit or `endDateTime` has stopped the job. Removing its entry stops it now."""
    entry = next((entry for entry in spec.jobs if entry.job_name == job.spec.entry), None)
    if entry is None:
        return now
    started_at = job.status.started_at or max(now, job.spec.start_date_time or 0)
    end = timestamp(text) if (text := spec.end_of(entry.job_name)) else math.inf
    return min(started_at + (entry.time_limit_seconds or math.inf), end) + job.spec.stop_grace_seconds


def _find_obstacle(tx: Tx, allocation: Allocation, ends_at: float, nominations: list[Nomination]) -> str | None:
    node = allocation.node
    drain = resources.by_name(tx, Drain, node)
    if drain is not None and drain.scheduled_at is not None and drain.scheduled_at < ends_at:
        return f"{node} {drained_at(drain.scheduled_at)}"
    if not allocation.has_own_end:
        return None
    for other in ledger.list_allocations(tx, node=node):
        is_foreign = other.owner.kind == "reservation" and other.uid != allocation.inside
        if is_foreign and (allocation.ends_at or 0) <= (other.starts_at or 0) < ends_at:
            return f"a reservation begins on {node} before then"
    for nomination in nominations:
        if any(held.node == node for held in nomination.nodes) and (nomination.start or 0) < ends_at:
            when = "next" if nomination.start is None else f"at {rfc3339(nomination.start)}"
            return f"a queued job is due to start on {node} {when}"
    return None


def _list_nominations(tx: Tx) -> list[Nomination]:
    queues = (each.status.queue for kind in ("job", "reservation") for each in resources.list_all(tx, kind))
    return [queue.nomination for queue in queues if queue is not None and queue.nomination is not None]
