"""Decides whether co-located jobs leave a node together, because it lacks the program of one of them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from rmctl.controllers.kinds.job.core.conversions import placement_request
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.placement import PoolPolicy, plan
from rmctl.resources.names import job_display_name
from rmctl.resources.values import changed


@dataclass(frozen=True)
class Departure:
    """The nodes that a group of co-located jobs must leave.

    `nodes` maps each node to the reason for leaving it. `allocation_ids` are those of the other jobs on these nodes.
    """

    nodes: Mapping[str, str] = field(default_factory=dict)
    allocation_ids: tuple[str, ...] = ()


def plan_departure(builder: DecisionBuilder, policy: PoolPolicy) -> Departure:
    """Return the nodes that this job and its co-located jobs must leave because a job cannot start there.

    The result is empty unless another node fits the whole group and is not known to lack any of the jobs' programs.
    """
    view = builder.view
    others = builder.colocated
    reasons = {
        node: f"cannot run the command of {job_display_name(peer.ref.name)}" for peer in others for node in peer.lacking
    }
    nodes_to_leave = reasons.keys() | {refusal.node for refusal in builder.status.recent_refusals(builder.now)}
    if not others or not nodes_to_leave:
        return Departure()
    owners = {peer.job.owner for peer in others}
    nodes = [node for name in sorted(nodes_to_leave) if (node := view.fleet.node(name)) is not None]
    allocation_ids = tuple(name for node in nodes for name, claim in node.claims.items() if claim.owner in owners)
    if not reasons and not allocation_ids:
        return Departure()
    with view.fleet.without((*(allocation.id for allocation in builder.ended_allocations), *allocation_ids)) as fleet:
        excluded = {**builder.facts.excluded, **reasons}
        request = placement_request(builder.job, builder.status, view, fleet, excluded, now=builder.now)
        result = plan(changed(request, second_chance=frozenset()), fleet, policy)
    return Departure(reasons, allocation_ids) if result.placed else Departure()
