"""Chooses the zone of a new instance, for jobs and spares alike."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence

from rmctl.placement.node import NodeView
from rmctl.placement.policy import TierPolicy
from rmctl.resources.records.allocation import TERMINATING


def choose_zone(
    zones: Sequence[str],
    tier: TierPolicy,
    nodes: Iterable[NodeView],
    *,
    peer_zones: Collection[str] = (),
    is_spare: bool = False,
) -> tuple[str, ...]:
    """Return the best of the zones, or none if there are none. `nodes` are the pool's, and a tie goes to list order."""
    if len(zones) < 2:
        return tuple(zones)
    staying = [node for node in nodes if TERMINATING not in node.no_schedule]
    if tier.reserved:  # a capacity reservation is in one zone, which its instances reveal
        joined = Counter(node.zone for node in staying if node.tier == tier.name and node.booted)
        return (max(zones, key=lambda zone: (joined[zone], zone not in tier.avoided_zones)),)
    spares = Counter(node.zone for node in staying if is_spare and node.unconsumed_spare and not node.no_schedule)
    in_tier = Counter(node.zone for node in staying if node.tier == tier.name)
    in_pool = Counter(node.zone for node in staying)

    def rank(zone: str) -> tuple[bool, int, int, int]:
        return zone not in peer_zones, spares[zone], in_tier[zone], in_pool[zone]

    return (min(without_avoided(zones, tier), key=rank),)


def is_last_resort(zones: Sequence[str], tier: TierPolicy, nodes: Iterable[NodeView]) -> bool:
    """Return True if the launch would go to an avoided zone, so that the later tiers must be tried first."""
    candidates = choose_zone(zones, tier, nodes) if tier.reserved and tier.avoided_zones else zones
    return bool(candidates) and tier.avoided_zones.issuperset(candidates)


def without_avoided(zones: Sequence[str], tier: TierPolicy) -> tuple[str, ...]:
    """An avoided zone is still better than none, and than one without the tier's capacity reservation."""
    if tier.reserved:
        return tuple(zones)
    return tuple(zone for zone in zones if zone not in tier.avoided_zones) or tuple(zones)
