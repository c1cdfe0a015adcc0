"""The ports that the edge needs on its nodes, which no other job may take.

A node service's ports are set aside once its controller has computed its needs. For a proxy that is too late: a job is
created together with its route, and would be placed before the edge has even created the service.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from functools import partial

from rmctl.placement import Amounts, driver_label
from rmctl.placement.services import Service
from rmctl.resources.kinds.edge import Edge, EdgeSpec, service_name
from rmctl.resources.kinds.node_service import owner_on
from rmctl.resources.kinds.route import HTTP, Route
from rmctl.resources.records.permissions import EDGE
from rmctl.resources.selectors import parse


@dataclass(frozen=True)
class EdgePorts:
    edge: EdgeSpec | None = None
    routes: dict[str, Route] = field(default_factory=dict, compare=False)
    """The port routes by UID."""
    proxies: tuple[str, ...] = ()

    def after(self, resource: Edge | Route, *, exists: bool) -> EdgePorts:
        """Return the state after a write or a removal. It is equal to this one if the edge needs the same ports."""
        edge, routes = self.edge, self.routes
        if isinstance(resource, Edge):
            edge = resource.spec if exists and not resource.deleting else None
        elif resource.spec.listen is None:
            return self
        elif exists and not resource.deleting:
            routes = routes | {resource.uid: resource}
        else:
            routes = {uid: route for uid, route in routes.items() if uid != resource.uid}
        return EdgePorts(edge, routes, _list_proxies(edge, routes.values()))

    def services_except(self, names: Collection[str]) -> list[Service]:
        """Return a stand-in for each proxy whose node service is not among `names`."""
        if (edge := self.edge) is None:
            return []
        selector = parse(edge.nodes)
        return [
            Service(
                amounts=Amounts(),
                ports=edge.ports_of(proxy),
                requires=(driver_label(EDGE),),
                selects=lambda _pool, _tier, labels: selector.matches(labels),
                owner=partial(owner_on, service_name(proxy)),
                is_proxy=True,
                serves_hosts=proxy == HTTP,
            )
            for proxy in self.proxies
            if service_name(proxy) not in names
        ]


def _list_proxies(edge: EdgeSpec | None, routes: Iterable[Route]) -> tuple[str, ...]:
    if edge is None:
        return ()
    return (HTTP, *sorted({route.spec.proxy for route in routes if not edge.refusal(route.project, route.spec)}))
