"""Decides whether waiting work would take the capacity of a job whose reservation has ended."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import NamedTuple

from rmctl.controllers.scheduling.backlog import Backlog
from rmctl.controllers.scheduling.placement_requests import requests_of, reservation_request
from rmctl.controllers.scheduling.turn import Turn
from rmctl.placement import Claim, FleetView, PoolPolicy, Request, claim_for
from rmctl.placement.filters import may_host_with_devices
from rmctl.placement.gang import member_request, place_all
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.reservation import Reservation

MAX_RIVALS_PER_SHAPE = 32


class Rival(NamedTuple):
    """A pending job or reservation, with one request for each member of its gang."""

    requests: Sequence[Request]
    turn: Turn | None
    created_at: float
    is_ahead: bool
    """Whether it comes before the job in the queue."""


def list_rivals(backlog: Backlog, job: Job, now: float) -> Iterator[Rival]:
    """Yield the entries that lack capacity, except the job's own reservations, and jobs that it would preempt.

    A booking that has a fault is no rival either: no job is stopped because another node has failed.
    """
    preempts = backlog.policy is not None and backlog.policy.backfill
    order = backlog.order(job, now)
    for other in backlog.list_unplaced(MAX_RIVALS_PER_SHAPE):
        if isinstance(other, Reservation):
            end = other.window(now)[1]
            if other.is_held_for(job.ref) or other.status.faults or (end is not None and end <= now):
                continue
            requests = [member_request(reservation_request(other, now), number) for number in range(other.spec.size)]
        elif other.uid == job.uid or (preempts and other.spec.preemptible and other.spec.priority < job.spec.priority):
            continue
        else:
            requests = requests_of(other, backlog.view, now)
        is_ahead = backlog.order(other, now) < order
        yield Rival(requests, backlog.turn(other, now), other.created_at, is_ahead)


def claims_after(
    bookings: Sequence[Claim], rivals: Sequence[Rival], fleet: FleetView, policy: PoolPolicy
) -> list[Claim]:
    """Return what the rivals ahead would take when these bookings end. With backfill, nominations hold that instead."""
    ends = {booking.node: booking.end for booking in bookings if booking.end is not None}
    claims: list[Claim] = []
    with ExitStack() as stack:
        nodes = filter(None, map(fleet.node, ends))
        reservations = {booking.reservation for booking in bookings}
        ending = (claim for node in nodes for claim in node.claims.values() if not claim.adopted)
        stack.enter_context(fleet.without([claim.allocation for claim in ending if claim.reservation in reservations]))
        for rival in (rival for rival in rivals if rival.is_ahead):
            placed = _place(rival, fleet, policy)
            stack.enter_context(fleet.with_claims(placed))
            claims += (claim for claim in placed if claim.node in ends)
    return [
        claim._replace(start=ends[claim.node], end=None, reservation=None, inside=False, nominated=True)
        for claim in claims
    ]


def would_take(rivals: Sequence[Rival], claim: Claim, fleet: FleetView, policy: PoolPolicy, now: float) -> bool:
    """Return True if a rival could start, or would get what is held for it, only if the job gave up its claim.

    Other jobs whose reservation has ended count as gone, so only as many of them leave as the rivals need.
    """
    if not rivals:
        return False
    nodes = (node for node in fleet.pool(rivals[0].requests[0].pool) if node.timed)
    inside = (other for node in nodes for other in node.claims.values() if other.inside and other != claim)
    with ExitStack() as stack:
        stack.enter_context(fleet.without([other.allocation for other in inside if not other.overlaps(now, None)]))
        for rival in rivals:
            if claims := _place(rival, fleet, policy):
                stack.enter_context(fleet.with_claims(claims))
                continue
            with fleet.without([claim.allocation]):
                if _place(rival, fleet, policy):
                    return True
            if _is_held_for(rival, claim, fleet):
                return True
    return False


def _place(rival: Rival, fleet: FleetView, policy: PoolPolicy) -> list[Claim]:
    requests, turn, *_ = rival
    if turn is not None and turn.exceeded_limit(requests[0], turn.charges(fleet).expected(requests), fleet):
        return []
    members = zip(requests, place_all(requests, fleet, policy).members, strict=False)
    return [claim_for(each, at.node, f"rival/{each.owner}", at.devices, at.inside) for each, at in members]


def _is_held_for(rival: Rival, claim: Claim, fleet: FleetView) -> bool:
    """Return True if the rival is collecting capacity on the claim's node, and can never fit beside the job."""
    node = fleet.emptied().node(claim.node)
    if node is None or rival.turn is None or claim.node not in rival.turn.contender.nodes:
        return False
    request = replace(rival.requests[0], at_once=True)
    return not may_host_with_devices(request, node.with_claims({claim.allocation: claim}))
