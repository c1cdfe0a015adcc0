"""Periodic cleanup of finished moves, expired bundles, unused blobs and the effects of old cron runs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from rmctl.controllers.fleet.metering import record_usage
from rmctl.controllers.runtime.housekeeping import DELETE_BATCH_SIZE
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.labels import SCHEDULE_LABEL
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import DRAINING
from rmctl.resources.resource import ManagedResource
from rmctl.store import clock_jumps, job_steps, listing, resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Corrupt
from rmctl.store.maintenance import retention
from rmctl.store.specs import blobs

MOVE_RETENTION_SECONDS = 86_400.0
MAX_FINISHED_MIGRATIONS_PER_JOB = 5
CRON_RUN_RETENTION_SECONDS = 3600.0


def delete_expired(tx: Tx) -> list[Callable[[Tx], None]]:
    tx.corrupt_rows = {}
    before = clock_jumps.expiry_cutoff(tx, MOVE_RETENTION_SECONDS)
    expired = (*_migrations(tx, before), *_drains_and_interruptions(tx, before), *_bundles(tx))
    return [partial(_delete, ref=ref) for ref in expired[:DELETE_BATCH_SIZE]]


def drop_cron_runs(tx: Tx) -> list[Callable[[Tx], None]]:
    """Delete the effects of old cron runs.

    A job that runs every minute adds 40,000 effects per month, and every reconcile of that job reads them all.
    """
    before = clock_jumps.expiry_cutoff(tx, CRON_RUN_RETENTION_SECONDS)
    keys = retention.old_effects_of(tx, "job", SCHEDULE_LABEL, before)
    return [
        partial(retention.drop_effects, keys=keys[start : start + DELETE_BATCH_SIZE])
        for start in range(0, len(keys), DELETE_BATCH_SIZE)
    ]


CHORES = (record_usage, delete_expired, drop_cron_runs, blobs.collect_garbage)


def _migrations(tx: Tx, before: float) -> Iterator[Ref]:
    finished = listing.list_fields(tx, "migration", "status.outcome", "spec.job", "status.phases[#-1].startedAt")
    seen: Counter[tuple[str, str]] = Counter()
    for project, name, _outcome, job, ended_at in finished:
        seen[project, job] += 1
        if seen[project, job] > MAX_FINISHED_MIGRATIONS_PER_JOB or (ended_at and ended_at < rfc3339(before)):
            yield Ref("migration", name, project)


def _drains_and_interruptions(tx: Tx, before: float) -> Iterator[Ref]:
    """Yield the expired drains and interruptions. A drain does not expire while it keeps its node unschedulable.

    Nor does it before its time is over, or its manifest could drain a node again that an operator has uncordoned.
    """
    for drain in resources.list_all(tx, "drain"):
        cordoned = any(row.reason == DRAINING for row in ledger.block_rows(tx, drain.spec.node))
        is_running = isinstance(drain, Drain) and (drain.is_active or drain.scheduled_at is not None)
        if not (cordoned or is_running or (drain.spec.window_end or 0.0) > tx.now) and _ended_at(drain) < before:
            yield drain.ref
    for notice in resources.list_all(tx, "interruption"):
        if notice.status.outcome is not None and _ended_at(notice) < before:
            yield notice.ref


def _bundles(tx: Tx) -> Iterator[Ref]:
    """A workflow step's bundle is the only evidence of its outcome, until that has been recorded."""
    awaited = {step.job.bundle for step in job_steps.list_running(tx)}
    cutoff = rfc3339(clock_jumps.expiry_cutoff(tx))
    for project, name, delete_at in listing.list_fields(tx, "bundle", "status.deleteAt"):
        if delete_at <= cutoff and name not in awaited:
            yield Ref("bundle", name, project)


def _ended_at(resource: ManagedResource[Any, Any]) -> float:
    transitions = (condition.last_transition_time for condition in resource.status.conditions)
    return max(transitions, default=resource.created_at)


def _delete(tx: Tx, ref: Ref) -> None:
    with suppress(Corrupt):
        resource = resources.find(tx, ref)
        if resource is not None and not resource.deleting:
            resources.request_deletion(tx, resource)
