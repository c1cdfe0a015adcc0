"""Per-plan context: the current tier, and where related jobs are placed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rmctl.placement.fleet import FleetView
from rmctl.placement.plugins.interface import Plugin, PluginRun
from rmctl.placement.policy import TierPolicy
from rmctl.placement.request import Request, spoken
from rmctl.placement.services import Service


class PlanContext(NamedTuple):
    """Inputs that filters and criteria need besides the request and the node. Built once per plan."""

    tier: TierPolicy
    group: frozenset[str] | None
    """Nodes that host a member of the co-located group, or None if no member has been placed yet."""
    group_reason: str
    zones: tuple[tuple[str, frozenset[str]], ...]
    """If `sameAz` is hard, each peer job that has been placed, paired with the zones that it is running in."""
    peer_zones: frozenset[str]
    """The zones in which peer jobs are running, excluding the unknown zone ""."""
    plugins: PluginRun | None = None
    """None if no plugins are configured."""
    services: tuple[Service, ...] = ()
    """Node services, which also consume capacity on newly launched instances."""
    member_zones: tuple[str, ...] = ()
    """The zone of each other member of the job's entry, if the request spreads across zones."""


def context_of(request: Request, fleet: FleetView, tier: TierPolicy, plugins: Sequence[Plugin] = ()) -> PlanContext:
    group: set[str] = set()
    group_reason = ""
    for owner in sorted(request.together - {request.owner}):
        nodes = fleet.nodes_of(owner)
        if nodes and not group_reason:
            group_reason = f"the job must run with {spoken(owner)} on {nodes[0]}"
        group.update(nodes)
    peers = request.peers - {request.owner} if request.same_zone != "off" else ()
    binding = sorted(peers) if request.same_zone == "hard" else ()
    zones = [(owner, peer_zones) for owner in binding if (peer_zones := fleet.zones_of(owner))]
    near = frozenset({node.zone for node in map(fleet.node, fleet.nodes_of_any(peers)) if node and node.zone})
    members = sorted(request.members - {request.owner}) if request.spreads_zones else ()
    return PlanContext(
        tier,
        frozenset(group) if group_reason else None,
        group_reason,
        tuple(zones),
        near,
        PluginRun(plugins) if plugins else None,
        fleet.services,
        tuple(zone for owner in members for zone in sorted(fleet.zones_of(owner))),
    )
