"""The criteria of a ranking: each one measures a node from 0 to SCALE, higher is better.

Measures are whole numbers, so sums are exact, and the quick plan and the full plan agree.
"""

# ruff: noqa: ARG001  all criteria have the same signature, whatever they read

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache

from rmctl.placement.amounts import SCALE, fullness
from rmctl.placement.claims import device_amounts, devices_on
from rmctl.placement.context import PlanContext
from rmctl.placement.node import NodeView
from rmctl.placement.policy import Level, Ranking
from rmctl.placement.request import Request

Criterion = Callable[[Request, NodeView, PlanContext], int]


def ranking_key(ranking: Ranking, request: Request, node: NodeView, context: PlanContext) -> tuple[int, ...]:
    """One weighted sum for each level. The greater tuple is the better node; equal nodes are sorted by name."""
    node = node.over(request)
    key = []
    for level in ranking.levels:
        total = 0
        for name, weight in level:
            total += weight * _measure(name, request, node, context)
        key.append(total)
    return tuple(key)


def _measure(name: str, request: Request, node: NodeView, context: PlanContext) -> int:
    """Measure a node by a built-in criterion or by the scorer of a plugin."""
    rule = CRITERIA.get(name)
    if rule is not None:
        return rule(request, node, context)
    return 0 if context.plugins is None else context.plugins.score(name, request, node)


def shares(ranking: Ranking, key: tuple[int, ...]) -> dict[str, float]:
    """A ranking key for people: each level by name, from 0 to 1."""
    return _shares(ranking.levels, key).copy()


@lru_cache(1024)
def _shares(levels: tuple[Level, ...], key: tuple[int, ...]) -> dict[str, float]:
    return {name: round(value / most, 6) for (name, most), value in zip(_scales(levels), key, strict=True)}


@lru_cache(64)
def _scales(levels: tuple[Level, ...]) -> tuple[tuple[str, int], ...]:
    """The name of each level, and the key of a node that is best in it."""
    most = (SCALE * sum(weight for _, weight in level) for level in levels)
    return tuple(zip(Ranking(levels).names, most, strict=True))


def violations(request: Request, node: NodeView) -> tuple[str, ...]:
    """Flags of the resilience policy that this node would break. Only a backup copy can break one."""
    if request.role != "backup":
        return ()
    return find_broken_flags(request, node.name, node.zone, node.cloud)


def find_broken_flags(request: Request, name: str | None, zone: str, cloud: str) -> tuple[str, ...]:
    """The same for a place that is described by its failure domains. A new instance has no name yet."""
    forbid = request.forbid
    flags = (
        ("sameNode", name in forbid.nodes),
        ("sameAz", forbid.may_share_zone(zone, cloud)),
        ("sameCloud", cloud in forbid.clouds),
    )
    return tuple(flag for flag, broken in flags if broken)


def resilience(request: Request, node: NodeView, context: PlanContext) -> int:
    """A third less for each flag that the node would break, and up to a third for jobs there that do the same work."""
    kept = (3 - len(violations(request, node))) * SCALE // 3
    if not request.members:
        return kept
    same = len({claim.owner for claim in node.claims.values()} & request.members)
    return max(kept - SCALE * same // (3 * (same + 1)), 0)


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
    """How full the node would be with the job on it. A tier that spreads prefers emptier nodes."""
    if request.want is None:
        full = fullness(request.asked, node.used, node.capacity)
    else:
        used, has = device_amounts(request, node)
        full = fullness(request.asked + request.want.units, node.used + used, node.capacity + has)
    return full if context.tier.packing == "binpack" else SCALE - full


def same_zone(request: Request, node: NodeView, context: PlanContext) -> int:
    return SCALE if request.same_zone == "soft" and node.zone in context.near else 0


def spread(request: Request, node: NodeView, context: PlanContext) -> int:
    """Prefers nodes with fewer claims of the same tenant."""
    mine = sum(claim.tenant == request.tenant for claim in node.claims.values()) if request.tenant is not None else 0
    return SCALE // (1 + mine)


def topology(request: Request, node: NodeView, context: PlanContext) -> int:
    """The worst link between the devices that the job would get; neutral without links or if one is unknown."""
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
