"""The state that a route reconcile reads."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.traffic import find_edge, refusal_of
from rmctl.controllers.workloads.disruption import is_serving
from rmctl.resources.kinds.edge import Edge, service_name
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node_service import PROJECT, NodeService
from rmctl.resources.kinds.route import CHAIN_KEY, PRIVATE_KEY, Route
from rmctl.resources.labels import ROUTE_LABEL
from rmctl.resources.names import Ref
from rmctl.resources.records.certificate import StoredCertificate
from rmctl.resources.records.effect import EffectRecord
from rmctl.store.auth.certificates import name_for


@dataclass(frozen=True)
class RouteView:
    edge: Edge | None
    refusal: str
    service: NodeService | None
    proxies: Sequence[Job]
    """The responding jobs of that service."""
    effects: Sequence[EffectRecord]
    certificate_name: str
    """The name under which the route's certificate is stored. Empty if the route has no way to get one."""
    stored: StoredCertificate | None
    previous: StoredCertificate | None
    """The certificate in the route's status, if it is still stored."""
    source: str
    """The revision of the route's own secret, or the edge's account. Empty while that is missing."""
    failing: Sequence[str] = ()
    """The edge nodes whose proxy cannot connect to any of the route's backends."""

    @property
    def address(self) -> Ref | None:
        return Ref("address", self.edge.spec.address) if self.edge and self.edge.spec.address else None

    @property
    def holders(self) -> tuple[str, ...]:
        return self.edge.status.holders if self.edge and self.address else ()


def observe(route: Route, reader: FleetReader) -> RouteView:
    edge, spec, name = find_edge(reader), route.spec, service_name(route.spec.proxy)
    certificate, source = "", ""
    if spec.certificate is not None:
        secret, certificate = spec.certificate.secret, name_for("own", route.project, route.name)
        digests = [reader.secret_digest(route.project, secret, key) or "" for key in (CHAIN_KEY, PRIVATE_KEY)]
        source = "-".join(digests) if all(digests) else ""
    elif spec.host and edge is not None and edge.spec.acme is not None:
        certificate, source = name_for("acme", edge.spec.acme.directory, route.name), edge.status.thumbprint
    proxies = [job for job in reader.bundle_jobs(name, PROJECT) if job.spec.proxy and is_serving(job)]
    agents = filter(None, (reader.facts(job.spec.job_name) for job in proxies if spec.host))
    return RouteView(
        edge,
        "" if edge is None else refusal_of(route, edge, reader.by_label(Route, ROUTE_LABEL, route.labels[ROUTE_LABEL])),
        reader.by_name(NodeService, name),
        proxies,
        reader.effects(route.uid),
        certificate,
        reader.certificate(certificate) if certificate else None,
        reader.certificate(route.status.certificate.id) if route.status.certificate else None,
        source,
        [facts.node for facts in agents if route.name in facts.hosts_without_backend],
    )
