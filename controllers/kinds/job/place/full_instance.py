"""Suggests how to start a node service on a cloud instance that jobs had filled before the service existed."""

from __future__ import annotations

from rmctl.placement import FleetView, PoolPolicy, Request, Unschedulable, place
from rmctl.resources.commands import quoted
from rmctl.resources.values import changed


def advise_drain(request: Request, fleet: FleetView, policy: PoolPolicy) -> str | None:
    """Return None unless jobs are in the way. A drain helps, because new instances set capacity aside for services."""
    node = fleet.node(request.pin or "")
    if node is None or not any(tier.elastic and tier.name == node.tier for tier in policy.tiers):
        return None
    claims = [claim for claim in node.claims.values() if not claim.service]
    with fleet.without([claim.allocation for claim in claims]) as emptied:
        if not claims or isinstance(place(request, emptied, policy).outcome, Unschedulable):
            return None
    drain = quoted("drain", node.name)
    elsewhere = changed(
        request,
        pin=None,
        service=False,
        room=None,
        ports=(),
        group_ports=(),
        excluded={node.name: "it would be drained"},
    )
    for amounts in {claim.amounts for claim in claims if not claim.amounts.is_zero}:
        if isinstance(place(changed(elsewhere, amounts=amounts), fleet, policy).outcome, Unschedulable):
            return f"its jobs fit nowhere else, so add a larger type or headroom to tier {node.tier}, and run {drain}"
    return f"to move its jobs to instances with capacity for the service, run {drain}"
