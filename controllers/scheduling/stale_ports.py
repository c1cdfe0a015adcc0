"""Finds the free ports that a job has to avoid, because a proxy may still send another bundle's traffic to them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import lru_cache

from rmctl.placement import FleetView, Request
from rmctl.placement.fleet import ProxyTarget
from rmctl.placement.request import project_of
from rmctl.resources.canonical_json import digest_of
from rmctl.resources.ports import find_overlap, is_range, overlaps


@lru_cache(1024)
def bundle_tag(project: str, bundle: str) -> str:
    """Identify a bundle without showing its name to other projects."""
    return digest_of(f"{project}/{bundle}")[:16]


def exclusions(request: Request, fleet: FleetView) -> dict[str, str]:
    return {
        node: f"edge node {target.edge_node} may still send another bundle's traffic to port {target.port}"
        for node, target in find_stale_ports(request, fleet).items()
    }


def find_stale_ports(request: Request, fleet: FleetView) -> dict[str, ProxyTarget]:
    """Return one per node. A port that a job is using is left to the ordinary filter, which can name that job."""
    own = bundle_tag(project_of(request.owner), request.bundle)
    stale: dict[str, ProxyTarget] = {}
    for target in _targets_among(request.asked_ports, fleet):
        if target.bundle_tag != own and not _is_in_use(target, fleet):
            stale |= dict.fromkeys(target.nodes, target)
    return stale


def _targets_among(ports: Iterable[str], fleet: FleetView) -> Iterator[ProxyTarget]:
    for asked in ports:
        for port in fleet.proxy_targets if is_range(asked) else (asked,):
            if overlaps(asked, port):
                yield from fleet.proxy_targets.get(port, ())


def _is_in_use(target: ProxyTarget, fleet: FleetView) -> bool:
    """A port that is only set aside for a node service does not count, since that service could take it."""
    claims = (claim for node in filter(None, map(fleet.node, target.nodes)) for claim in node.claims.values())
    return any(find_overlap(target.port, claim.ports) for claim in claims)
