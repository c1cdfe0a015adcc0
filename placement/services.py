"""The placer's view of node services: the resources each needs, and the nodes it selects."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from rmctl.placement.amounts import Amounts
from rmctl.placement.node import Claim, NodeView
from rmctl.resources.ports import find_conflict


class Service(NamedTuple):
    """A node service's requirements.

    `selects` takes a node's pool, tier and labels, and returns True if the service runs on that node. `owner` takes a
    node's name, and returns the name of the service's job on that node.
    """

    amounts: Amounts
    ports: tuple[str, ...]
    requires: tuple[str, ...]
    """Labels that a node needs to run the job. Not checked until the node has booted and reported its labels."""
    selects: Callable[[str, str, Mapping[str, str]], bool]
    owner: Callable[[str], str]
    is_proxy: bool = False
    """Whether the service belongs to the edge."""
    serves_hosts: bool = False
    """Whether it is the edge's proxy for host names."""


def expected_service_claims(services: Iterable[Service], node: NodeView) -> tuple[Claim, ...]:
    """Return the claims that these services will eventually make on a node."""
    labels = {key: value for key, (value, _) in node.labels.items()}
    return tuple(
        Claim(owner := service.owner(node.name), node.name, owner, service.amounts, service.ports, service=True)
        for service in services
        if service.selects(node.pool, node.tier, labels)
        and not (node.booted and any(node.label(name) is None for name in service.requires))
    )


def find_edge_port(ports: Sequence[str], services: Iterable[Service], nodes: Iterable[NodeView]) -> str | None:
    """Return a port that the edge needs on one of these nodes, and that overlaps with `ports`."""
    proxies = [service for service in services if service.is_proxy and find_conflict(service.ports, ports)]
    claims = (claim for node in (nodes if proxies else ()) for claim in expected_service_claims(proxies, node))
    return next((find_conflict(claim.ports, ports) for claim in claims), None)
