"""The state that a route reconcile reads."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.traffic import find_edge, list_overlapping, refusal_of, seniority
from rmctl.controllers.workloads.disruption.policy import is_serving
from rmctl.resources.canonical_json import fingerprint
from rmctl.resources.conditions import Cause, find
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.edge import Edge, service_name
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_fields.references import Place
from rmctl.resources.kinds.node_service import PROJECT, NodeService
from rmctl.resources.kinds.route import CHAIN_KEY, MAX_USERS, PRIVATE_KEY, Route, Users
from rmctl.resources.names import Ref, job_ref
from rmctl.resources.records.agent_report import NodeFacts
from rmctl.resources.records.certificate import StoredCertificate
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.responses import Tally
from rmctl.resources.status.health import SERVER_ERRORS, health_of
from rmctl.store.auth.certificates import name_for


@dataclass(frozen=True)
class Misaddressed:
    """A backend that was started with another address than its node's, to which the edge connects."""

    job: Ref
    address: str
    node: NodeFacts


@dataclass(frozen=True)
class RouteView:
    edge: Edge | None
    refusal: str | None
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
    """The edge nodes whose proxy gets no response from any of the route's backends."""
    orderer: Route | None = None
    """The older route of the same host that obtains their certificate, if any."""
    passwords: Mapping[str, str] = field(default_factory=dict)
    """The digest of each user's password in the `basicAuth` secret."""
    misaddressed: Sequence[Misaddressed] = ()
    """Read for a port, whose proxy checks nothing, and for a host that is `failing`."""
    ready_since: float = 0.0
    """When the first of the backends was ready and listening. Read only for a host that is `failing`."""
    has_starting_proxy: bool = False
    server_errors: Tally | None = None
    """The backends' responses in the last minute, if the route is failing."""
    unheard_proxies: Sequence[Job] = ()

    @property
    def users(self) -> Users | None:
        if not 0 < len(self.passwords) <= MAX_USERS:
            return None
        return Users(names=tuple(sorted(self.passwords)), revision=fingerprint(dict(self.passwords))[:16])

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
        secret, certificate = spec.certificate.secret, name_for("own", route.project, spec.entrance)
        digests = [reader.secret_digest(route.project, secret, key) or "" for key in (CHAIN_KEY, PRIVATE_KEY)]
        source = "-".join(digests) if all(digests) else ""
    elif spec.has_tls and edge is not None and edge.spec.acme is not None:
        certificate, source = name_for("acme", edge.spec.acme.directory, spec.entrance), edge.status.thumbprint
    jobs = [job for job in reader.bundle_jobs(name, PROJECT) if job.spec.proxy]
    proxies = [job for job in jobs if is_serving(job)]
    agents = filter(None, (reader.facts(job.spec.job_name) for job in proxies if spec.host))
    failing = [facts.node for facts in agents if route.name in facts.hosts_without_backend]
    overlapping = list_overlapping(reader, spec)
    stored = reader.certificate(certificate) if certificate else None
    previous = None
    if (served := route.status.certificate) is not None:
        previous = stored if served.id == certificate else reader.certificate(served.id)
    return RouteView(
        edge,
        None if edge is None else refusal_of(route, edge, overlapping),
        reader.by_name(NodeService, name),
        proxies,
        reader.effects(route.uid),
        certificate,
        stored,
        previous,
        source,
        failing,
        _find_orderer(route, overlapping),
        reader.secret_digests(route.project, spec.basic_auth.secret) if spec.basic_auth else {},
        _list_misaddressed(route, reader) if spec.listen or failing else (),
        _ready_since(route, reader) if failing else 0.0,
        has_starting_proxy=any(map(is_starting, jobs)),
        server_errors=_find_server_errors(route, edge, reader) if spec.forwards_http and spec.is_ready else None,
        unheard_proxies=list(filter(is_unheard, jobs)),
    )


def is_starting(proxy: Job) -> bool:
    """Return True if the proxy is about to serve with the table that it was started with."""
    return proxy.status.phase in ("starting", "running") and health_of(proxy).reason == "Starting"


def is_unheard(proxy: Job) -> bool:
    """Return True if the proxy may still be serving on a silent or lost node, where it cannot be updated."""
    ready = find(proxy.status.conditions, "Ready")
    if ready is None or ready.cause is None or proxy.deleting or proxy.status.proxy_targets is None:
        return False
    return ready.cause == Cause.of(Ref("node", proxy.spec.job_name))


def _find_server_errors(route: Route, edge: Edge | None, reader: FleetReader) -> Tally | None:
    """A rollout speaks for itself, but neither ends an earlier problem nor hides one while it awaits an operator."""
    tally = reader.responses(edge, [route]).find_outage(route)
    if tally is None:
        return None
    bundle = reader.by_name(Bundle, route.spec.bundle, route.project)
    if bundle is None or find(route.status.conditions, SERVER_ERRORS) is not None:
        return tally
    rollout = bundle.status.rollout
    return None if route.spec.job in rollout.groups and not rollout.is_in_doubt else tally


def _list_misaddressed(route: Route, reader: FleetReader) -> list[Misaddressed]:
    nodes = {name: reader.facts(name) for name in sorted({place.node for place in route.spec.backends})}
    misaddressed = []
    for place in route.spec.backends:
        node = nodes[place.node]
        if node is None or not node.has_other_addresses or (job := _find_job(route, place, reader)) is None:
            continue
        if (address := node.address_of(job.status.instance_id or "")) != node.inventory.address:
            misaddressed.append(Misaddressed(job.ref, address, node))
    return misaddressed


def _ready_since(route: Route, reader: FleetReader) -> float:
    jobs = filter(None, (_find_job(route, place, reader) for place in route.spec.backends))
    conditions = filter(None, (find(job.status.conditions, "Ready") for job in jobs))
    ready_at = min((ready.last_transition_time for ready in conditions), default=0.0)
    checks = filter(None, (route.spec.checks.get(place.job) for place in route.spec.backends))
    return max(ready_at, min((check.since for check in checks), default=0.0))


def _find_job(route: Route, place: Place, reader: FleetReader) -> Job | None:
    return reader.by_name(Job, job_ref(place.job).name, route.project)


def _find_orderer(route: Route, overlapping: Sequence[Route]) -> Route | None:
    """Concurrent orders for one host would overwrite each other's key, and count against the authority's limits."""

    def certificate_of(each: Route) -> object:
        return each.project, each.spec.host, each.spec.has_tls, each.spec.certificate

    sharing = (other for other in overlapping if not other.deleting and certificate_of(other) == certificate_of(route))
    oldest = min(sharing, key=seniority, default=route)
    return None if oldest.uid == route.uid else oldest
