"""Finds what a planned job would wait for, and the capacity that the jobs before it will have released by then."""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.job.reservation_wait import find_awaited, is_restarting
from rmctl.controllers.planning.bundle_change import BundleChange
from rmctl.controllers.workloads.dependencies import awaits_dependencies, is_address_used_elsewhere
from rmctl.controllers.workloads.expansion import ExpectedJob
from rmctl.placement import FleetView
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job_dependencies import GOAL_VERBS, EntryKey
from rmctl.resources.kinds.job_entry import MAX_JOBS_PER_BUNDLE, member_name
from rmctl.resources.names import ROLES, JobKey


def ended_entries(reader: FleetReader, bundle: Bundle, desired: ExpectedJob) -> set[EntryKey]:
    """Return the entries that will have ended by the time the job is placed. Other bundles are not searched further."""
    spec = desired.spec
    if not spec.after or spec.is_placed_early or is_address_used_elsewhere(reader, bundle.project, spec):
        return set()
    after = {EntryKey(bundle.name, entry.job_name): entry.after for entry in bundle.spec.jobs}
    reached, ended = [EntryKey(bundle.name, desired.spec.entry)], set()
    for key in reached:
        for name, goal in after.get(key, {}).items():
            other = EntryKey.parse(name, bundle.name)
            if goal != "ready":
                ended.add(other)
            if other not in reached:
                reached.append(other)
    return ended


def allocations_of(entries: set[EntryKey], project: str, view: FleetView) -> list[str]:
    """Return the IDs of the allocations that these entries' jobs have in the view."""
    owners = {
        f"{project}/{JobKey(key.bundle, role, member_name(key.entry, member)).wire}"
        for key in entries
        for role in ROLES
        for member in range(1, MAX_JOBS_PER_BUNDLE + 1)
    }
    nodes = (view.node(name) for name in sorted({name for owner in owners for name in view.nodes_of(owner)}))
    return [name for node in nodes if node is not None for name, claim in node.claims.items() if claim.owner in owners]


def describe_waits(reader: FleetReader, bundle: Bundle, change: BundleChange, desired: ExpectedJob) -> Iterator[str]:
    """Yield what the job would wait for, as in `prepare to complete` or `reservation/gpus to be booked`."""
    job, spec = change.jobs.get(desired.key.wire), desired.spec
    is_new_run = job is None or change.restarts(desired)
    if is_new_run or (job is not None and awaits_dependencies(job)):
        yield from (f"{name} to {GOAL_VERBS[goal]}" for name, goal in spec.after.items())
    is_unstarted = job is not None and job.status.phase == "pending" and not is_restarting(spec, job.status)
    if job is None or (not job.status.node and (is_new_run or is_unstarted)):
        reservation = find_awaited(reader.unbooked_reservations(spec.pool, bundle.project), spec, reader.now)
        yield from () if reservation is None else (f"{reservation.ref} to be booked",)
