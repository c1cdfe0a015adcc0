"""What a gang member knows about the other ranks: who they are, how far they have come, and their addresses."""

from __future__ import annotations

from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.resources.kinds.job import Job, JobStatus
from rmctl.resources.kinds.job_fields.gang import GangStage
from rmctl.resources.kinds.job_fields.references import Place, first_port
from rmctl.resources.names import job_display_name
from rmctl.resources.substitution import NODE_ADDRESS

PLACED_STAGES: tuple[GangStage, ...] = ("placed", "prepared")


def is_member(builder: DecisionBuilder) -> bool:
    """Return True if the job's current run is part of a gang."""
    return builder.status.gang is not None and builder.job.spec.gang_size is not None


def other_members(builder: DecisionBuilder) -> list[Job]:
    """Return the other jobs that have begun a run in this gang, by rank."""
    entry = builder.job.spec.entry
    others = (job for job in builder.view.sibling_jobs if job.spec.entry == entry and not job.deleting)
    return sorted((job for job in others if job.status.gang is not None), key=lambda job: job.spec.member)


def others_in_run(builder: DecisionBuilder) -> list[Job]:
    """Like `other_members`, but without those added by a higher `count`, which wait for the next run."""
    assert builder.status.gang is not None
    size = builder.status.gang.size
    return [other for other in other_members(builder) if other.spec.member <= size]


def stage_of(status: JobStatus) -> GangStage:
    """Return the stage that a member has reached in its current attempt."""
    return "waiting" if status.gang is None or status.gang.attempt != status.attempt else status.gang.stage


def describe_missing_addresses(builder: DecisionBuilder) -> str | None:
    """Describe what a placed member needs before it can be prepared, or return None.

    A process cannot be given new addresses later, so references to other members must be up to date first.
    """
    known = {place.job: place.node for places in builder.job.spec.peers.values() for place in places}
    for other in others_in_run(builder):
        name = job_display_name(other.name)
        status = other.status
        is_placed = status.attempt == builder.status.attempt and stage_of(status) in PLACED_STAGES
        lacks_address = other.spec.rank == 0 and not status.address
        if not is_placed or lacks_address or known.get(name, status.node) != status.node:
            return f"is waiting for the address of {name}"
    return None


def leader_of(builder: DecisionBuilder) -> Place:
    """Return rank 0's endpoint. Rank 0 itself gets a reference that its node fills in."""
    leader = next(job for job in (builder.job, *other_members(builder)) if job.spec.rank == 0)
    address = f"${{{NODE_ADDRESS}}}" if leader is builder.job else leader.status.address or ""
    return Place(
        job=job_display_name(leader.name), address=address, port=first_port(leader.spec.requirements.reachable_ports())
    )
