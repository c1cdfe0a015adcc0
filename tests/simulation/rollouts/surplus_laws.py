"""Invariants of the jobs that a change removes from an entry. `disruption_laws` limits the jobs that it updates."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.resources import conditions
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import job_display_name
from rmctl.store.db.transaction import Tx
from tests.simulation.health.readiness_laws import ready_instance
from tests.simulation.promises import WrongStop
from tests.simulation.rollouts.versions import can_expand

if TYPE_CHECKING:
    from tests.simulation.world import World


def is_surplus(bundle: Bundle, job: Job) -> bool:
    has_entry = any(job.spec.job_name in entry.members for entry in bundle.spec.jobs)
    return not has_entry or job.spec.index >= bundle.spec.replica_count


def check_deletion(world: World, job: Job) -> None:
    """A ready job is deleted only if the remaining jobs are all updated, and its entry keeps as many ready jobs.

    If a job is waiting for capacity, the entry may instead fall short by `maxUnavailable`, as in an update. A job that
    is already stopping, or whose node is lost, may be deleted at any time.
    """
    bundle = world.watcher.owners.get(job.owner or "")
    if not isinstance(bundle, Bundle) or bundle.deleting or bundle.spec.update.strategy == "allAtOnce":
        return
    if not world.readiness.is_serving(job) or not _is_service(job) or job.status.phase in ("stopping", "pending"):
        return
    siblings = [other for other in world.watcher.jobs.values() if other.owner == job.owner and not other.deleting]
    entry = [other for other in siblings if other.spec.entry == job.spec.entry]
    remaining = [other for other in entry if not is_surplus(bundle, other) and _is_service(other)]
    ready = [other.name for other in entry if _can_replace(world, other, job)]
    is_making_room = any(map(_needs_capacity, siblings))
    world.counts["deletions to make room" if is_making_room else "deletions of ready jobs"] += 1
    if len(ready) < len(remaining) - (bundle.spec.update.max_unavailable if is_making_room else 0):
        text = f"{job.ref} is deleted, which leaves {ready} ready for {[other.name for other in remaining]}"
        world.fail(WrongStop(text))
    reconciled = [other for other in remaining if other.status.run_fingerprint]  # a new job has no old version
    outdated = [other.name for other in reconciled if other.status.run_fingerprint != run_fingerprint(other.spec)]
    if outdated and not (is_making_room or bundle.status.rollout.promoted) and _is_updating(bundle, job):
        world.fail(f"{job.ref} is deleted before {outdated} have passed")
    if not is_making_room:
        _check_successors(world, bundle, job, siblings)


def _check_successors(world: World, bundle: Bundle, job: Job, siblings: Iterable[Job]) -> None:
    """A removed entry that may run alongside its successor outlasts the start of a job that is no longer manual."""
    modes = {entry.job_name: entry.start_mode for entry in bundle.spec.jobs}
    if job.spec.entry in modes or job.spec.on_disconnect != "replace" or job.spec.shares_replica or job.spec.container:
        return
    for other in siblings:
        is_starting = other.status.phase == "dormant" and "active" not in other.document
        is_finite = other.spec.runs_to_completion or other.spec.schedule is not None
        if is_starting and not (is_finite or is_surplus(bundle, other)) and modes.get(other.spec.entry) == "auto":
            world.fail(f"{job.ref} is deleted before {other.ref}, which is no longer manual, has started")


def leftovers(world: World, tx: Tx) -> Iterator[str]:
    """A surplus job remains only while its bundle says so, and for a rollout, an unready job or `rmctl stop`.

    A protection keeps it too. A spec that cannot be expanded leaves all jobs as they are.
    """
    for job in world.watcher.jobs.values():
        bundle = world.watcher.owners.get(job.owner or "")
        if not isinstance(bundle, Bundle) or not is_surplus(bundle, job) or not can_expand(tx, bundle):
            continue
        remaining = (other for other in world.watcher.jobs.values() if other.owner == job.owner)
        is_needed = bundle.status.rollout.is_active or any(
            other.spec.entry == job.spec.entry and not is_surplus(bundle, other) and not ready_instance(other)
            for other in remaining
        )
        outlasts_stop = not job.spec.active and ready_instance(job) is not None
        is_needed |= job.status.protection is not None
        if not (is_needed or outlasts_stop) or job_display_name(job.name) not in bundle.status.surplus:
            yield f"{job.ref} is no longer in {bundle.ref}, but has not been deleted"


def _can_replace(world: World, other: Job, deleted: Job) -> bool:
    """A job on a silent node can replace only another such job, and only if it is really serving."""
    if other.status.disruption is not None:
        return False
    if ready_instance(other):
        return True
    return not ready_instance(deleted) and world.readiness.is_serving(other)


def _is_updating(bundle: Bundle, job: Job) -> bool:
    """Whether the deletion belongs to a change of the bundle. `rmctl restart JOB` outdates a job without a rollout."""
    return bundle.status.observed_generation != bundle.generation or job.spec.entry in bundle.status.rollout.groups


def _is_service(job: Job) -> bool:
    is_finite = job.spec.runs_to_completion or job.spec.schedule is not None or job.status.phase == "completed"
    return job.spec.active and not is_finite


def _needs_capacity(job: Job) -> bool:
    ready, deferred = conditions.find(job.status.conditions, "Ready"), job.status.deferred
    return any(state is not None and state.reason in ("NoFit", "Queued") for state in (ready, deferred))
