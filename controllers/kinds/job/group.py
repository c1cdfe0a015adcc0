"""Jobs that must share a node leave one that lacks the program of any of them.

The job without its program goes first, so that the others are interrupted only once it runs; then they follow.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from rmctl.controllers.disruption import Request, Urgency
from rmctl.controllers.kinds.job import permits
from rmctl.controllers.kinds.job.decision import DecisionBuilder
from rmctl.controllers.kinds.job.instances import Running
from rmctl.controllers.kinds.job.recovery import recent_refusals
from rmctl.controllers.kinds.job.view import Sibling, placement_request
from rmctl.placement import PoolPolicy, plan
from rmctl.resources.names import Ref, people
from rmctl.resources.records.event import Event
from rmctl.resources.values import changed


@dataclass(frozen=True)
class Departure:
    """The nodes that the group leaves, with the reason, and the claims there of the other jobs."""

    nodes: Mapping[str, str] = field(default_factory=dict)
    claims: tuple[str, ...] = ()


def plan_departure(builder: DecisionBuilder, policy: PoolPolicy) -> Departure:
    """Nothing to leave unless another node has room for the whole group, and is not known to lack a program of it."""
    view, mates = builder.view, _mates(builder)
    reasons = {node: f"lacks the program of {people(mate.ref.name)}" for mate in mates for node in mate.lacking}
    left = reasons.keys() | {refusal.node for refusal in recent_refusals(builder.status, builder.now)}
    if not mates or not left:
        return Departure()
    owners = {mate.mate.owner for mate in mates}
    nodes = [node for name in sorted(left) if (node := view.fleet.node(name)) is not None]
    claims = tuple(name for node in nodes for name, claim in node.claims.items() if claim.owner in owners)
    if not reasons and not claims:
        return Departure()
    with view.fleet.without((*(claim.id for claim in builder.ended_claims), *claims)) as fleet:
        excluded = {**builder.facts.excluded, **reasons}
        request = placement_request(builder.job, builder.status, view, fleet, excluded, now=builder.now)
        found = plan(changed(request, second_chance=frozenset()), fleet, policy)
    return Departure(reasons, claims) if found.placed else Departure()


def follow(builder: DecisionBuilder) -> DecisionBuilder:
    """Give up the wanted instance if a job that must be on the same node runs elsewhere, since this node lacks its
    program. No restart is counted.
    """
    state = builder.wanted_state
    if builder.status.move is not None or not isinstance(state, Running):
        return builder
    node, own = state.row.node, {refusal.node for refusal in recent_refusals(builder.status, builder.now)}
    for mate in _mates(builder):
        if node in mate.lacking and mate.serves and mate.node is not None and mate.node not in own:
            reason = f"leaves {node}, which lacks the program of {people(mate.ref.name)}, and joins it on {mate.node}"
            builder, granted = permits.acquire(builder, Request("restart", Urgency.IMMEDIATE))
            if granted:
                builder = builder.with_status(attempt=builder.status.next_attempt)
                return builder.adding(events=(Event("JobUpdated", reason),))
    return builder


def jobs_to_follow(builder: DecisionBuilder, node: str) -> tuple[Ref, ...]:
    """The jobs that must be on the node of this one, and run on another."""
    return tuple(mate.ref for mate in _mates(builder) if mate.node not in (None, node))


def _mates(builder: DecisionBuilder) -> list[Sibling]:
    spec = builder.job.spec
    named = [one for one in builder.view.siblings if one.mate.spec.role == spec.role]
    return [one for one in named if one.mate.spec.job_name in spec.co_locate_with]
