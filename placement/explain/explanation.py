"""Extra clauses for an unschedulable request's message, about elastic tiers, ports and reservations."""

from __future__ import annotations

from rmctl.placement.context import context_of
from rmctl.placement.filters import first_rejection, may_host_with_devices
from rmctl.placement.fleet import FleetView
from rmctl.placement.node import Claim
from rmctl.placement.policy import PoolPolicy
from rmctl.placement.provisioning import NoMachine, machine_for
from rmctl.placement.request import Request, project_of, spoken
from rmctl.placement.reservations import reserved_shares
from rmctl.placement.services import find_edge_port
from rmctl.resources.instants import rfc3339
from rmctl.resources.ports import find_overlap, is_range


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
    nodes_in_pool = () if request.service else fleet.index(request.pool).members.values()
    if edge_port := find_edge_port(request.asked_ports, fleet.services, nodes_in_pool):
        return f"; the edge needs {edge_port} on its nodes: give the job another host port"
    for port in request.ports:
        nodes = {name for owner in request.members for name in fleet.nodes_of(owner)}
        taken = [node for node in map(fleet.node, nodes) if node is not None and find_overlap(port, node.taken_ports)]
        if taken:
            node_count = "1 node" if len(taken) == 1 else f"{len(taken)} nodes"
            remedy = "each needs its own node" if is_range(port) else f"use {port.partition('/')[0]}+ instead"
            return f"; {port} is in use on {node_count} by other replicas of this job: {remedy}"
    return ""


def reserved_for_others_clause(request: Request, fleet: FleetView) -> str:
    """Name a reservation that the job may not use, on a node where it would fit without such reservations, or ""."""
    booked = [node for node in fleet.index(request.pool).members.values() if node.timed]
    for node in sorted(booked, key=lambda node: node.name):
        reserved = {
            name: claim
            for name, claim in node.claims.items()
            if claim.reservation is not None and not claim.inside and claim.holder not in request.holders
            if claim.overlaps(request.start, request.end)
        }
        if not reserved or may_host_with_devices(request, node):
            continue
        others = {name: claim for name, claim in node.claims.items() if name not in reserved}
        if may_host_with_devices(request, node.with_claims(others)):
            claim = min(reserved.values(), key=lambda claim: (bool(claim.devices) != bool(request.want), claim.owner))
            return f"; {_describe_reserved(request, claim)}"
    return ""


def _describe_reserved(request: Request, claim: Claim) -> str:
    if project_of(claim.owner) != project_of(request.owner):
        return f"a reservation in another project holds capacity on {claim.node}"
    held = f"reservation {claim.owner.rpartition('/')[2]} holds capacity on {claim.node}"
    if claim.holder is None:
        return f"{held}, and no job may use it until its holder names a bundle"
    return f'{held}, and only a bundle or job named "{spoken(claim.holder)}", its holder, may use it'


def reservation_clause(request: Request, fleet: FleetView, policy: PoolPolicy) -> str:
    """Explain why the job does not fit in its active reservation, or say when its next reservation starts.

    If neither applies, name a reservation that is in its way, if any.
    """
    tiers = {tier.name: tier for tier in policy.tiers}
    for share in reserved_shares(request, fleet):
        tier = tiers.get(share.node.tier)
        rejection = (
            first_rejection(request, share.node, context_of(request, fleet, tier, policy.plugins)) if tier else None
        )
        if rejection is not None:
            return f"; in its reservation {share.inside.name}, {share.node.name} {rejection.text}"
    now = request.start or 0.0
    claims = fleet.held_for(request.holders) if request.holders else ()
    upcoming = [(claim.start, claim.owner.rpartition("/")[2]) for claim in claims if claim.start and claim.start > now]
    if not upcoming:
        return reserved_for_others_clause(request, fleet)
    start, name = min(upcoming)
    return f"; its reservation {name} starts at {rfc3339(start)}"
