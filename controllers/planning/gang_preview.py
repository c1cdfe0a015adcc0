"""Accounts for gangs in `plan` and `why`: a member fits only if all the other members do too."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

from rmctl.controllers.scheduling.placement_requests import SiblingSpec, request_for
from rmctl.controllers.workloads.expansion import ExpectedJob
from rmctl.placement import FleetView, Placed, PoolPolicy, place
from rmctl.placement.gang import book_member

NOT_PLACED = frozenset({"unschedulable", "queued"})
"""The answers for a job that would have to wait."""


def book_other_members(
    job: SiblingSpec, siblings: Sequence[SiblingSpec], view: FleetView, policy: PoolPolicy, now: float
) -> None:
    """Claim capacity in the view for each of the job's fellow members that fits and has no allocation yet."""
    for member in siblings:
        if member.spec.entry == job.spec.entry and not view.nodes_of(member.owner):
            others = [other for other in (job, *siblings) if other is not member]
            request = request_for(member.ref, member.spec, others, view, now=now)
            if isinstance(placed := place(request, view, policy).outcome, Placed):
                book_member(view, request, placed, member.spec.rank)


def partial_gangs(jobs: Iterable[ExpectedJob], outcome: Callable[[ExpectedJob], str]) -> Iterator[list[ExpectedJob]]:
    """Yield the members of each gang in which at least one member would have to wait."""
    gangs: dict[str, list[ExpectedJob]] = {}
    for job in jobs:
        if job.spec.gang_size is not None:
            gangs.setdefault(job.spec.entry, []).append(job)
    return (members for members in gangs.values() if not NOT_PLACED.isdisjoint(map(outcome, members)))
