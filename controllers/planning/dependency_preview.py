"""Accounts for `after` in a plan: a job does not compete for capacity with the jobs that must end before it."""

from __future__ import annotations

from rmctl.controllers.expansion import ExpectedJob
from rmctl.placement import FleetView
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.kinds.job_dependencies import GOAL_VERBS, EntryKey
from rmctl.resources.kinds.job_entry import MAX_JOBS_PER_BUNDLE, member_name
from rmctl.resources.names import ROLES, JobKey


def ended_entries(bundle: Bundle, desired: ExpectedJob) -> set[EntryKey]:
    """Return the entries that will have ended by the time the job is placed. Other bundles are not searched further."""
    if not desired.spec.after or desired.spec.is_placed_early:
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


def claims_of(entries: set[EntryKey], project: str, view: FleetView) -> list[str]:
    """Return the IDs of the allocations that these entries' jobs have in the view."""
    owners = {
        f"{project}/{JobKey(key.bundle, role, member_name(key.entry, member)).wire}"
        for key in entries
        for role in ROLES
        for member in range(1, MAX_JOBS_PER_BUNDLE + 1)
    }
    nodes = (view.node(name) for name in sorted({name for owner in owners for name in view.nodes_of(owner)}))
    return [name for node in nodes if node is not None for name, claim in node.claims.items() if claim.owner in owners]


def describe_wait(spec: JobSpec) -> str:
    """Describe what the job waits for, as in `prepare to complete, db to be ready`."""
    return ", ".join(f"{name} to {GOAL_VERBS[goal]}" for name, goal in spec.after.items())
