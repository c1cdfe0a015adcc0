"""Remembers the zones that seem to be down. Their nodes are soon terminated, and an empty zone attracts launches."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

from rmctl.controllers.cloud.join_backoff import has_missed_deadline
from rmctl.controllers.cloud.supply import Supply
from rmctl.controllers.fleet.node_loss import is_machine_ending, is_reclaimed
from rmctl.resources.durations import HOUR
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import AvoidedZone, Pool

AVOID_SECONDS = 6 * HOUR
"""Only a launch shows that an empty zone is back, and it costs a job a provision timeout if the zone is not."""
CAUSES = {"Silent": "whose instances stopped responding", "NeverJoined": "whose last instance did not join"}


def track(pool: Pool, nodes: Sequence[Node], server_started_at: float, now: float) -> tuple[AvoidedZone, ...]:
    instances: defaultdict[str, list[Node]] = defaultdict(list)
    for node in nodes:
        if node.spec.provider != "agent" and (zone := node.spec.zone or node.status.zone):
            instances[zone].append(node)
    new = [each for zone in instances for each in _outages(pool, zone, instances[zone], server_started_at, now)]
    avoided: dict[str, AvoidedZone] = {}
    for each in (*pool.status.avoided_zones, *new):
        if now < each.since + AVOID_SECONDS and not any(_disproves(node, each) for node in instances[each.zone]):
            avoided.setdefault(each.zone, each)
    return tuple(avoided[zone] for zone in sorted(avoided))


def _outages(
    pool: Pool, zone: str, instances: Sequence[Node], server_started_at: float, now: float
) -> Iterator[AvoidedZone]:
    for node in instances:
        tier = pool.spec.tier(node.spec.tier or "")
        if node.status.boot_id is not None:
            if node.status.is_unresponsive and not is_machine_ending(node):
                yield AvoidedZone(zone=zone, reason="Silent", node=node.name, since=now)
        elif tier is not None and has_missed_deadline(node, tier, server_started_at, now):
            yield AvoidedZone(zone=zone, reason="NeverJoined", node=node.name, since=node.created_at)


def _disproves(node: Node, avoided: AvoidedZone) -> bool:
    """A zone may keep its running instances, and still be unable to start another."""
    is_running = node.status.phase == "running"
    if avoided.reason == "Silent":
        return is_running or (node.name == avoided.node and is_reclaimed(node))
    return is_running and (node.name == avoided.node or node.created_at > avoided.since)


def describe(pool: Pool, avoided: Sequence[AvoidedZone], supply: Supply) -> Iterator[str]:
    """Yield a clause for each of the tiers' zones that is avoided, provided that they have another."""
    zones = {zone for tier in pool.spec.tiers if avoided for zone in supply.zones(tier, tier.launch_locations)}
    has_alternative = bool(zones - {each.zone for each in avoided})
    for each in avoided:
        if has_alternative and each.zone in zones:
            yield f"launches avoid {each.zone}, {CAUSES[each.reason]}"
