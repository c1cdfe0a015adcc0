"""Clauses that extend the sentence of an unschedulable request: about elastic tiers, ports and reservations."""

from __future__ import annotations

from rmctl.placement.context import context_of
from rmctl.placement.filters import refusal
from rmctl.placement.fleet import FleetView
from rmctl.placement.policy import PoolPolicy
from rmctl.placement.provisioning import machine_for
from rmctl.placement.request import Request
from rmctl.placement.reservations import reserved_shares
from rmctl.resources.instants import rfc3339


def no_machines(request: Request, fleet: FleetView, policy: PoolPolicy) -> str:
    """`; tier spot starts no machine: it has 3 of at most 3 nodes`, for each elastic tier; "" without any."""
    text = ""
    for tier in policy.tiers:
        nodes = fleet.index(request.pool).nodes_in(tier.name) if tier.elastic else 0
        refused = machine_for(request, context_of(request, fleet, tier, policy.plugins), policy, nodes)
        if tier.elastic and isinstance(refused, str):
            text += f"; tier {tier.name} starts no machine: {refused}"
    return text


def own_ports(request: Request, fleet: FleetView) -> str:
    """`; 8101/tcp is taken on 2 nodes by other jobs of its entry: write 8101+ instead`; "" if that is not so."""
    for port in request.ports:
        nodes = {name for owner in request.members for name in fleet.nodes_of(owner)}
        taken = [node for node in map(fleet.node, sorted(nodes)) if node is not None and port in node.taken_ports]
        if taken:
            where = "1 node" if len(taken) == 1 else f"{len(taken)} nodes"
            number = port.partition("/")[0]
            return f"; {port} is taken on {where} by other jobs of its entry: write {number}+ instead"
    return ""


def own_reservations(request: Request, fleet: FleetView, policy: PoolPolicy) -> str:
    """`; in its reservation night, n1 has 0 gpu free, 4 needed`, or when its next one begins; "" without any."""
    tiers = {tier.name: tier for tier in policy.tiers}
    for part in reserved_shares(request, fleet):
        tier = tiers.get(part.node.tier)
        found = refusal(request, part.node, context_of(request, fleet, tier, policy.plugins)) if tier else None
        if found is not None:
            return f"; in its reservation {part.inside.name}, {part.node.name} {found.text}"
    now = request.start or 0.0
    claims = fleet.held_for(request.holders) if request.holders else ()
    later = [(claim.start, claim.owner.rpartition("/")[2]) for claim in claims if claim.start and claim.start > now]
    if not later:
        return ""
    start, name = min(later)
    return f"; its reservation {name} begins at {rfc3339(start)}"
