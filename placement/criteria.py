"""Ranking criteria.

Each criterion scores a node from 0 to SCALE, and higher is better.

Scores are integers, so sums are exact and the indexed search always agrees with the full plan.
"""

# ruff: noqa: ARG001  all criteria share one signature

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache

from rmctl.placement.amounts import SCALE, mean_utilization
from rmctl.placement.claims import device_amounts, devices_on
from rmctl.placement.context import PlanContext
from rmctl.placement.devices.matching import NEUTRAL
from rmctl.placement.index.packing import packing_score
from rmctl.placement.node import NodeView
from rmctl.placement.policy import Level, Ranking
from rmctl.placement.request import Request

BOTH_INTERRUPTIBLE = "bothInterruptible"
Criterion = Callable[[Request, NodeView, PlanContext], int]


def ranking_key(ranking: Ranking, request: Request, node: NodeView, context: PlanContext) -> tuple[int, ...]:
    """Return the node's ranking key, which holds the weighted sum of its scores for each ranking level.

    A node with a greater key is better. Callers break ties by node name.
    """
    node = node.over(request)
    key = []
    for level in ranking.levels:
        total = 0
        for name, weight in level:
            total += weight * _measure(name, request, node, context)
        key.append(total)
    return tuple(key)


def _measure(name: str, request: Request, node: NodeView, context: PlanContext) -> int:
    """Score a node with a built-in criterion or a plugin's scorer."""
    rule = CRITERIA.get(name)
    if rule is not None:
        return rule(request, node, context)
    return 0 if context.plugins is None else context.plugins.score(name, request, node)


def level_scores(ranking: Ranking, key: tuple[int, ...]) -> dict[str, float]:
    """Return a ranking key in readable form: a score from 0 to 1 for each level name."""
    return _level_scores(ranking.levels, key).copy()


@lru_cache(1024)
def _level_scores(levels: tuple[Level, ...], key: tuple[int, ...]) -> dict[str, float]:
    return {name: round(value / max_score, 6) for (name, max_score), value in zip(_scales(levels), key, strict=True)}


@lru_cache(64)
def _scales(levels: tuple[Level, ...]) -> tuple[tuple[str, int], ...]:
    """Return each level's name and maximum score."""
    max_scores = (SCALE * sum(weight for _, weight in level) for level in levels)
    return tuple(zip(Ranking(levels).names, max_scores, strict=True))


def violations(request: Request, node: NodeView) -> tuple[str, ...]:
    """Return the resilience flags, such as sameNode, that placing the job on this node would violate.

    The flags keep a bundle's two replicas apart.
    """
    if not any(request.forbid):
        return ()
    return find_violated_flags(request, node.name, node.zone, node.cloud, interruptible=node.interruptible)


def find_violated_flags(
    request: Request, name: str | None, zone: str, cloud: str, *, interruptible: bool
) -> tuple[str, ...]:
    """Return the resilience flags that the job would violate on this node, in this zone and cloud.

    `name` is the node's name, or None for an instance that has not been launched yet.
    """
    forbid = request.forbid
    flags = (
        ("sameNode", name in forbid.nodes),
        ("sameAz", forbid.may_share_zone(zone, cloud)),
        ("sameCloud", cloud in forbid.clouds),
        (BOTH_INTERRUPTIBLE, interruptible and forbid.interruptible),
    )
    return tuple(flag for flag, is_violated in flags if is_violated)


def resilience(request: Request, node: NodeView, context: PlanContext) -> int:
    """Prefer nodes that are unlikely to fail together with the job's other replica or its sibling jobs.

    Each violated resilience flag costs a third of the score. Siblings on the same node cost up to another third.
    """
    score = max(3 - len(violations(request, node)), 0) * SCALE // 3
    if not request.members:
        return score
    siblings = len({claim.owner for claim in node.claims.values()} & request.members)
    return max(score - SCALE * siblings // (3 * (siblings + 1)), 0)


def booted(request: Request, node: NodeView, context: PlanContext) -> int:
    return SCALE if node.booted else 0


def avoid_spare(request: Request, node: NodeView, context: PlanContext) -> int:
    return 0 if request.spare == "avoid" and node.unconsumed_spare else SCALE


def warmth(request: Request, node: NodeView, context: PlanContext) -> int:
    return len(request.images & node.images) * SCALE // len(request.images) if request.images else 0


def reservation(request: Request, node: NodeView, context: PlanContext) -> int:
    if node.spare is None or request.template is None or not node.unconsumed_spare:
        return 0
    return SCALE if request.template in node.spare.reserved_for else 0


def prefer_spare(request: Request, node: NodeView, context: PlanContext) -> int:
    return SCALE if request.spare == "prefer" and node.unconsumed_spare else 0


def packing(request: Request, node: NodeView, context: PlanContext) -> int:
    """Score the node's utilization after placement. A tier with `spread` packing prefers emptier nodes."""
    asked = request.asked
    requested, used, capacity = asked.vector(asked), node.used.vector(asked), node.capacity.vector(asked)
    if request.want is not None:
        used_units, total_units = device_amounts(request, node)
        requested, used, capacity = requested + request.want.units, used + used_units, capacity + total_units
    links = NEUTRAL if request.want is None else topology(request, node, context)
    return packing_score(mean_utilization(requested, used, capacity), links, binpack=context.tier.packing == "binpack")


def same_zone(request: Request, node: NodeView, context: PlanContext) -> int:
    return SCALE if request.same_zone == "soft" and node.zone in context.peer_zones else 0


def spread(request: Request, node: NodeView, context: PlanContext) -> int:
    """Prefer nodes with fewer claims from the same tenant."""
    tenant_claims = (
        sum(claim.tenant == request.tenant for claim in node.claims.values()) if request.tenant is not None else 0
    )
    return SCALE // (1 + tenant_claims)


def topology(request: Request, node: NodeView, context: PlanContext) -> int:
    """Prefer nodes on which the job's devices are well connected, judging by the slowest link between them.

    The score is neutral if the job needs no linked devices, or if any link's type is unknown.
    """
    return devices_on(request, node, binpack=context.tier.packing == "binpack", plugins=context.plugins).score


CRITERIA: dict[str, Criterion] = {
    "resilience": resilience,
    "booted": booted,
    "avoid_spare": avoid_spare,
    "warmth": warmth,
    "reservation": reservation,
    "prefer_spare": prefer_spare,
    "packing": packing,
    "same_zone": same_zone,
    "spread": spread,
    "topology": topology,
}
