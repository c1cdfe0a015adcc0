"""The jobs of entries with `count`, as their bundle reports them: how many are ready, and whether they share a node."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from rmctl.controllers.disruption import is_serving
from rmctl.controllers.kinds.bundle.view import is_ready
from rmctl.resources.kinds.bundle import Bundle, MemberCounts
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_entry import JobEntry
from rmctl.resources.names import people


def counted_entries(bundle: Bundle) -> tuple[JobEntry, ...]:
    """The entries that make several jobs, without those that run by the clock."""
    return tuple(entry for entry in bundle.spec.jobs if entry.count > 1 and entry.schedule is None)


def member_counts(bundle: Bundle, jobs: Sequence[Job]) -> dict[str, MemberCounts]:
    """By entry, over both copies."""
    ready = [job.spec.entry for job in jobs if is_serving(job) and is_ready(job)]
    copies = bundle.spec.replica_count
    return {
        entry.job_name: MemberCounts(wanted=entry.count * copies, ready=ready.count(entry.job_name))
        for entry in counted_entries(bundle)
    }


def lacking_members(bundle: Bundle, jobs: Sequence[Job]) -> str:
    """`; 4 of 5 web ready` for each entry whose jobs are not all ready."""
    counts = member_counts(bundle, jobs).items()
    return "".join(f"; {one.ready} of {one.wanted} {name} ready" for name, one in counts if one.ready < one.wanted)


def replaceable(bundle: Bundle) -> frozenset[str]:
    """The entries of which one job in a copy is enough for that copy to be available."""
    return frozenset(one.job_name for one in counted_entries(bundle) if one.requirements.essential is None)


def on_one_node(bundle: Bundle, jobs: Sequence[Job]) -> Iterator[tuple[str, Job]]:
    """A text for each entry whose jobs of one copy are all on one node, and one of these jobs.

    Jobs that have to share their node with others are left out.
    """
    for entry in counted_entries(bundle):
        for role in ("primary", "backup"):
            placed = [
                job
                for job in jobs
                if (job.spec.entry, job.spec.role) == (entry.job_name, role)
                and job.status.phase in ("starting", "running")
                and job.status.node
                and not job.spec.co_locate_with
            ]
            nodes = {job.status.node for job in placed}
            if len(placed) > 1 and len(nodes) == 1:
                last = placed[-1]
                yield f"SameNode: {people(placed[0].name)} to {last.spec.job_name} are all on {last.status.node}", last
