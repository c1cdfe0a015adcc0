"""Status of job entries with a `count`: how many replicas are ready, and whether they share a node."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from rmctl.controllers.kinds.bundle.view import is_ready
from rmctl.controllers.workloads.disruption.policy import is_serving
from rmctl.resources.kinds.bundle import Bundle, MemberCounts
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_entry import JobEntry
from rmctl.resources.names import job_display_name


def counted_entries(bundle: Bundle) -> list[JobEntry]:
    """Return the entries that create more than one job, excluding cron jobs and gangs."""
    return [entry for entry in bundle.spec.jobs if entry.job_count > 1 and entry.schedule is None and not entry.gang]


def member_counts(bundle: Bundle, jobs: Sequence[Job]) -> dict[str, MemberCounts]:
    """Return the desired and ready counts per entry, across both the primary and the backup."""
    if not (entries := counted_entries(bundle)):
        return {}
    ready = [job.spec.entry for job in jobs if is_serving(job) and (is_ready(job) or job.status.kept)]
    replicas = bundle.spec.replica_count
    return {
        entry.job_name: MemberCounts(wanted=entry.count * replicas, ready=ready.count(entry.job_name))
        for entry in entries
    }


def describe_unready_entries(bundle: Bundle, jobs: Sequence[Job]) -> str:
    """Return a suffix such as `; 4 of 5 web ready` for each entry that is not fully ready."""
    counts = member_counts(bundle, jobs).items()
    return "".join(
        f"; {count.ready} of {count.wanted} {name} ready" for name, count in counts if count.ready < count.wanted
    )


def redundant_entries(bundle: Bundle) -> frozenset[str]:
    """Return the entries that need only one running job for a replica to count as available."""
    return frozenset(entry.job_name for entry in counted_entries(bundle) if entry.requirements.essential is None)


def on_one_node(bundle: Bundle, jobs: Sequence[Job]) -> Iterator[tuple[str, Job]]:
    """Yield a message and a sample job for each entry whose primary or backup jobs are all on one node.

    Co-located jobs are ignored. A job that is stopping still counts for its node, since it may restart there.
    """
    for entry in counted_entries(bundle):
        for role in ("primary", "backup"):
            members = [
                job
                for job in jobs
                if (job.spec.entry, job.spec.role) == (entry.job_name, role)
                and job.status.phase in ("starting", "running", "stopping")
                and job.status.node
                and not job.spec.co_locate_with
            ]
            placed = [job for job in members if job.status.phase != "stopping"]
            nodes = {job.status.node for job in members}
            if len(placed) > 1 and len(nodes) == 1:
                last = placed[-1]
                first = job_display_name(placed[0].name)
                yield f"SameNode: {first} through {last.spec.job_name} are all on {last.status.node}", last
