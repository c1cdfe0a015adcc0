"""Extra clauses for an unschedulable request's message, about elastic tiers, ports and reservations."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

from rmctl.placement.context import context_of
from rmctl.placement.filters import Rejection, first_rejection, may_host_with_devices
from rmctl.placement.fleet import FleetView
from rmctl.placement.gang import place_all
from rmctl.placement.loans import bookings_on
from rmctl.placement.node import Claim, NodeView
from rmctl.placement.policy import PoolPolicy
from rmctl.placement.provisioning import NoMachine, machine_for
from rmctl.placement.request import Request, project_of, spoken
from rmctl.placement.reservations import ReservedShare, find_short_share, reserved_shares
from rmctl.placement.services import find_edge_port
from rmctl.placement.wording import drained_at
from rmctl.resources.instants import next_after, rfc3339
from rmctl.resources.ports import find_overlap, is_range
from rmctl.resources.records.allocation import DRAINING, holder_names


def launch_blocked_clause(request: Request, fleet: FleetView, policy: PoolPolicy) -> str:
    """Explain why each elastic tier cannot launch an instance for the request. Returns "" if they all can.

    Each clause has the form `; tier spot cannot launch an instance: …`.
    """
    text = ""
    for tier in policy.tiers:
        nodes = fleet.index(request.pool).nodes_in(tier.name) if tier.elastic else 0
        result = machine_for(request, context_of(request, fleet, tier, policy.plugins), policy, nodes)
        if tier.elastic and isinstance(result, NoMachine):
            text += f"; tier {tier.name} cannot launch an instance: {result.message}"
    return text


def port_conflict_clause(request: Request, fleet: FleetView) -> str:
    """Return a hint if the job's own replicas or the edge hold a port that it needs, or ""."""
    if hint := edge_port_clause(request, fleet, fleet.index(request.pool).members.values()):
        return hint
    for port in request.ports:
        nodes = {name for owner in request.members for name in fleet.nodes_of(owner)}
        taken = [node for node in map(fleet.node, nodes) if node is not None and find_overlap(port, node.taken_ports)]
        if taken:
            node_count = "1 node" if len(taken) == 1 else f"{len(taken)} nodes"
            remedy = "each needs its own node" if is_range(port) else f"use {port.replace('/', '+/')} instead"
            return f"; {port} is in use on {node_count} by other replicas of this job: {remedy}"
    return ""


def edge_port_clause(request: Request, fleet: FleetView, nodes: Iterable[NodeView]) -> str:
    """Return a hint if the edge needs a port of the job or its group on one of these nodes, or ""."""
    if request.service or (port := find_edge_port(request.asked_ports, fleet.services, nodes)) is None:
        return ""
    subject = "the job" if find_overlap(port, request.ports) else "its group"
    hint = f"; the edge needs {port} on its nodes: give {subject} another host port"
    if any(service.serves_hosts and port in service.ports for service in fleet.services):
        return f"{hint}, and serve the host name with `routes` or, in a compose file, the label rmctl.host"
    return hint


class Gap(NamedTuple):
    """A job could start now if it ended by `end`, when a reservation or a drain begins."""

    end: float
    obstacle: str
    is_drain: bool = False


def find_gap(requests: Sequence[Request], fleet: FleetView, policy: PoolPolicy) -> Gap | None:
    """Return the longest gap in which a job, or all members of a gang, would fit."""
    first = requests[0]
    index = fleet.index(first.pool)
    gaps = []
    for node in (index.members[name] for name in index.timed | index.irregular):
        starts = {booking.start for booking in bookings_on(node) if booking.start is not None}
        candidates = [Gap(start, f"{node.name} is reserved from {rfc3339(start)}") for start in starts]
        if node.drain_at is not None:
            candidates.append(Gap(node.drain_at, f"{node.name} {drained_at(node.drain_at)}", is_drain=True))
        for gap in candidates:
            is_shorter = (first.start or math.inf) < gap.end < (first.end or math.inf)
            if is_shorter and may_host_with_devices(replace(first, end=gap.end), node):
                gaps.append(gap)
    for gap in sorted(gaps, reverse=True):
        if place_all([replace(request, end=gap.end) for request in requests], fleet, policy).members:
            return gap
    return None


class Obstacle(NamedTuple):
    text: str
    is_drain: bool = False


def find_obstacle(requests: Sequence[Request], fleet: FleetView, policy: PoolPolicy) -> Obstacle | None:
    """Name the reservation that is too short for the job, or the reservation or drain without which it would fit."""
    if short := describe_short_share(requests[0], fleet):
        return Obstacle(short)
    if requests[0].must_finish and (gap := find_gap(requests, fleet, policy)):
        text = f"{gap.obstacle}, so it can start now only with a time limit that ends before then"
        return Obstacle(text, gap.is_drain)
    reserved = _find_reserved_for_others(requests[0], fleet)
    return None if reserved is None else Obstacle(reserved)


def describe_short_share(request: Request, fleet: FleetView) -> str | None:
    share = find_short_share(request, fleet)
    if share is None or share.end is None:
        return None
    owner = next(claim.owner for claim in fleet.held_for(request.holders) if claim.reservation == share.reservation)
    name = owner if share.shared else share.name
    return (
        f"reservation {name} ends at {rfc3339(int(share.end))}, before the job's time is up; "
        f"to use it even if the job is stopped then, submit the job with --reservation {name}"
    )


def is_closed_by_drain(request: Request, fleet: FleetView) -> bool:
    """Return True if the job would fit on a node that is in maintenance, whoever has booked it."""
    return any(_is_closed_by_drain(request, node) for node in fleet.pool(request.pool))


def is_reservation_closed_by_drain(request: Request, fleet: FleetView) -> bool:
    """Return True if the job would fit on a node of its active reservation that is in maintenance."""
    nodes = (fleet.node(share.node.name) for share in reserved_shares(request, fleet))
    return any(node is not None and _is_closed_by_drain(request, node) for node in nodes)


def _is_closed_by_drain(request: Request, node: NodeView) -> bool:
    if DRAINING not in node.no_schedule:
        return False
    jobs = {name: claim for name, claim in node.claims.items() if not claim.is_booking}
    return may_host_with_devices(request, replace(node.with_claims(jobs), no_schedule=(), drain_at=None))


def _find_reserved_for_others(request: Request, fleet: FleetView) -> str | None:
    index = fleet.index(request.pool)
    for node in (index.members[name] for name in sorted(index.timed)):
        reserved = {
            name: claim
            for name, claim in node.claims.items()
            if claim.is_booking and request.holders.isdisjoint(holder_names(claim.holder))
            if claim.overlaps(request.start, request.end)
        }
        if not reserved or may_host_with_devices(request, node):
            continue
        others = {name: claim for name, claim in node.claims.items() if name not in reserved}
        if may_host_with_devices(request, node.with_claims(others)):
            claim = min(reserved.values(), key=lambda claim: (bool(claim.devices) != bool(request.want), claim.owner))
            return _describe_reserved(request, claim)
    return None


def _describe_reserved(request: Request, claim: Claim) -> str:
    where = claim.node
    if start := next_after(request.start or math.inf, [claim.start]):
        where += f" from {rfc3339(start)}"
    if project_of(claim.owner) != project_of(request.owner):
        return f"a reservation in another project holds capacity on {where}"
    held = f"reservation {claim.owner.rpartition('/')[2]} holds capacity on {where}"
    if claim.holder is None:
        return f"{held}, and no job may use it until its holder names a bundle"
    return f'{held}, and only a bundle or job named "{spoken(claim.holder)}", its holder, may use it'


def reservation_clause(request: Request, fleet: FleetView, policy: PoolPolicy) -> str:
    """Explain why the job does not fit in its active reservation, or say when its next reservation starts.

    If neither applies, name a reservation that is in its way, if any.
    """
    if short := describe_short_share(request, fleet):
        return f"; {short}"
    for share in reserved_shares(request, fleet):
        rejection = rejection_in(share, request, fleet, policy)
        if rejection is not None:
            return f"; in its reservation {share.inside.name}, {share.node.name} {rejection.text}"
    now = request.start or 0.0
    claims = fleet.held_for(request.holders) if request.holders else ()
    upcoming = [(claim.start, claim.owner.rpartition("/")[2]) for claim in claims if claim.start and claim.start > now]
    if not upcoming:
        obstacle = find_obstacle([request], fleet, policy)
        return "" if obstacle is None else f"; {obstacle.text}"
    start, name = min(upcoming)
    return f"; its reservation {name} starts at {rfc3339(start)}"


def rejection_in(share: ReservedShare, request: Request, fleet: FleetView, policy: PoolPolicy) -> Rejection | None:
    tier = next((tier for tier in policy.tiers if tier.name == share.node.tier), None)
    if tier is None:
        return None
    return first_rejection(request, share.node, context_of(request, fleet, tier, policy.plugins))
