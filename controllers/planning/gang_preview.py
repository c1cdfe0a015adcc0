"""Accounts for gangs in `plan` and `why`: a member fits only if all the other members do too."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

from rmctl.controllers.scheduling.placement_requests import SiblingSpec, request_for
from rmctl.controllers.scheduling.provisioner import Provisioner
from rmctl.controllers.scheduling.schedule import Ask, NoFit, schedule
from rmctl.controllers.workloads.expansion import ExpectedJob
from rmctl.placement import FleetView, Placed, PoolPolicy, place
from rmctl.placement.gang import book_member
from rmctl.resources.names import Ref

NOT_PLACED = frozenset({"unschedulable", "queued"})
"""The answers for a job that would have to wait."""


def book_other_members(
    job: SiblingSpec, siblings: Sequence[SiblingSpec], view: FleetView, policy: PoolPolicy, now: float
) -> int:
    """Claim capacity for the job's fellow members that have no allocation yet, and return how many do not fit."""
    missing = 0
    for member in siblings:
        if member.spec.entry == job.spec.entry and not view.nodes_of(member.owner):
            others = [other for other in (job, *siblings) if other is not member]
            request = request_for(member.ref, member.spec, others, view, now=now)
            if isinstance(placed := place(request, view, policy).outcome, Placed):
                book_member(view, request, placed, member.spec.rank)
            else:
                missing += 1
    return missing


def choose_nodes(
    bundle: Sequence[SiblingSpec], view: FleetView, provisioner: Provisioner, now: float
) -> dict[Ref, str]:
    """Return the node of each member of the first job's gang, or nothing unless it fits on existing nodes."""
    members = sorted((job for job in bundle if job.spec.entry == bundle[0].spec.entry), key=lambda job: job.spec.rank)
    others = ([other for other in bundle if other is not job] for job in members)
    asks = [
        Ask(request_for(job.ref, job.spec, rest, view, now=now), "") for job, rest in zip(members, others, strict=True)
    ]
    result = schedule(asks, view, provisioner)
    if isinstance(result, NoFit) or any(member.machine for member in result.assignments):
        return {}
    return {job.ref: placed.node for job, placed in zip(members, result.placements, strict=True)}


def partial_gangs(jobs: Iterable[ExpectedJob], outcome: Callable[[ExpectedJob], str]) -> Iterator[list[ExpectedJob]]:
    """Yield the members of each gang in which at least one member would have to wait."""
    gangs: dict[str, list[ExpectedJob]] = {}
    for job in jobs:
        if job.spec.gang_size is not None:
            gangs.setdefault(job.spec.entry, []).append(job)
    return (members for members in gangs.values() if not NOT_PLACED.isdisjoint(map(outcome, members)))
