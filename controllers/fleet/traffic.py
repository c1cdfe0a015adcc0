"""Who has claimed which hosts, ports and addresses, and the routing table that follows from it."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import cache, partial

from rmctl.controllers.runtime.reader import Reader
from rmctl.controllers.scheduling.stale_ports import bundle_tag
from rmctl.resources import spec_index
from rmctl.resources.canonical_json import Document, digest_of, fingerprint, without
from rmctl.resources.commands import quoted
from rmctl.resources.kinds.address import Address, AddressObstacle, AddressSpec
from rmctl.resources.kinds.bundle import Bundle, BundleSpec, Claim
from rmctl.resources.kinds.edge import SERVICE, Edge
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.job_fields.references import first_port
from rmctl.resources.kinds.node_service import PROJECT
from rmctl.resources.kinds.route import HTTP, LONGEST_HOLD_SECONDS, Route, RouteEntry, RouteSpec, Users, wildcard_of
from rmctl.resources.labels import BUNDLE_LABEL, ROUTE_LABEL
from rmctl.resources.names import Ref, job_ref, to_wire_name
from rmctl.resources.records.certificate import StoredCertificate
from rmctl.resources.records.floating import Rank, unit_name
from rmctl.resources.records.messages import abridged
from rmctl.resources.values import IdentityCache, cache_last
from rmctl.store import listing, queue, resources
from rmctl.store.db.transaction import Tx

MAX_NAMED_NODES = 5
MAX_HELD_REQUESTS = 1000
CHALLENGES = "acme"
"""The key under which a proxy confirms the thumbprint that it answers challenges with."""


def list_edge_nodes(reader: Reader) -> tuple[str, ...]:
    """Return the nodes that have a proxy, whether or not it is serving."""
    return tuple(job.spec.job_name for job in reader.by_label(Job, BUNDLE_LABEL, SERVICE, PROJECT))


def list_claiming_bundles(tx: Tx, label: spec_index.Label = spec_index.HAS_CLAIMS) -> dict[Ref, BundleSpec]:
    """Return the bundles that have a route or an address, ordered by project and name."""
    bundles = sorted(resources.indexed(tx, "bundle", label), key=lambda bundle: (bundle.project, bundle.name))
    return {bundle.ref: bundle.spec for bundle in bundles if isinstance(bundle, Bundle) and not bundle.deleting}


def list_claimants(tx: Tx, claim: Claim) -> list[Ref]:
    return list(list_claiming_bundles(tx, spec_index.claiming(claim)))


def claims_of(bundles: Mapping[Ref, BundleSpec]) -> Mapping[Claim, Sequence[Ref]]:
    """Return the bundles whose specs name each host, port or address."""
    claims = defaultdict(list)
    for ref, spec in bundles.items():
        for _, claim in spec.claims():
            claims[claim].append(ref)
    return claims


def enqueue_addresses(tx: Tx, ranks: Iterable[Rank]) -> None:
    """Enqueue the addresses of these ranks, and their bundles, whose fitness depends on keepalived."""
    ips = {rank.ip for rank in ranks}
    for address in (each for each in (resources.list_all(tx, "address") if ips else ()) if each.spec.ip in ips):
        queue.enqueue(tx, address.ref)
        kind, _, name = address.status.user.partition("/")
        if kind == "bundle" and resources.contains(tx, user := Ref(kind, name, address.spec.project)):
            queue.enqueue(tx, user)


def enqueue_routes(tx: Tx, names: Collection[str]) -> None:
    for route in routes_named(tx, names):
        queue.enqueue(tx, route)


def routes_named(tx: Tx, names: Collection[str]) -> list[Ref]:
    """Return the routes of all projects that have one of these names, including corrupt ones."""
    return [ref for name in sorted(names) for ref in listing.list_refs(tx, "route", spec_index.named(name))]


def find_edge(reader: Reader) -> Edge | None:
    return next((edge for edge in reader.list_all(Edge) if not edge.deleting), None)


def find_edge_address(reader: Reader) -> Address | None:
    edge = find_edge(reader)
    return reader.by_name(Address, edge.spec.address) if edge and edge.spec.address else None


def describe_obstacles(address: AddressSpec, obstacles: Mapping[str, AddressObstacle]) -> str:
    """Say why these nodes cannot take the address, and what would help."""
    nodes = defaultdict(list)
    for node, obstacle in obstacles.items():
        nodes[obstacle].append(node)
    return "; ".join(_describe_obstacle(address.ip, obstacle, names) for obstacle, names in nodes.items())


def _describe_obstacle(ip: str | None, obstacle: AddressObstacle, nodes: Sequence[str]) -> str:
    names = abridged(nodes, MAX_NAMED_NODES)
    is_, has = ("is", "has") if len(nodes) == 1 else ("are", "have")
    match obstacle:
        case "NotSetUp":
            if ip is None:
                return f"{names} {is_} not among the instances that rmctl has launched on AWS"
            return f"{names} {has} not been set up: run {quoted('node address', ip)} there, as root"
        case "Unheard":
            return f"{names} {is_} not being heard"
        case "NoProxy":
            return f"the proxy is not ready on {names}"
        case "NoKeepalived":
            return f"keepalived is not running on {names}: run `systemctl start {unit_name(ip or '')}` there"
        case "Drained":
            return f"{names} {is_} drained: run {quoted('uncordon', nodes[0])}"


def entrance_label(entrance: str) -> str:
    """Return the value of ROUTE_LABEL for the routes of a host, wildcard or port."""
    return digest_of(entrance)[:32]


def list_overlapping(reader: Reader, route: RouteEntry) -> list[Route]:
    """Return the routes of all projects that overlap with this one, including itself."""
    if route.is_wildcard:
        return [other for other in reader.list_all(Route) if route.overlaps(other.spec)]
    labels = map(entrance_label, _entrances_covering(route))
    return [other for label in labels for other in reader.by_label(Route, ROUTE_LABEL, label)]


def _entrances_covering(route: RouteEntry) -> tuple[str, ...]:
    return (route.host, wildcard_of(route.host)) if route.host else (route.entrance,)


def seniority(route: Route) -> tuple[float, str]:
    return route.created_at, route.uid


def refusal_of(route: Route, edge: Edge, overlapping: Iterable[Route]) -> str | None:
    """Return why the edge does not serve the route. Admission prevents this, but `allow` can change afterwards."""
    if refusal := edge.spec.refusal(route.project, route.spec):
        return refusal
    rivals = (other for other in overlapping if other.project != route.project and not other.deleting)
    allowed = (other for other in rivals if not edge.spec.refusal(other.project, other.spec))
    return "another project claimed it first" if any(seniority(other) < seniority(route) for other in allowed) else None


def served_routes(reader: Reader, edge: Edge) -> Sequence[Route]:
    """Return the routes in the routing table, sorted by name. If two claims hash to one name, the older route wins."""
    return _served(edge, *reader.list_all(Route))


@cache_last
def _served(edge: Edge, *stored: Route) -> Sequence[Route]:
    routes = sorted((route for route in stored if not route.deleting), key=seniority)
    by_entrance, by_wildcard = defaultdict(list), defaultdict(list)
    for route in routes:
        by_entrance[route.spec.entrance].append(route)
        if route.spec.host:
            by_wildcard[wildcard_of(route.spec.host)].append(route)
    served: dict[str, Route] = {}
    for route in routes:
        if route.spec.is_wildcard:
            overlapping = by_wildcard[route.spec.entrance]
        else:
            overlapping = [other for entrance in _entrances_covering(route.spec) for other in by_entrance[entrance]]
        if not refusal_of(route, edge, overlapping):
            served.setdefault(route.name, route)
    return [served[name] for name in sorted(served)]


def edge_changed(before: Edge, after: Edge) -> bool:
    """Filter a watch. The edge's message counts the routes, and so changes with each new one."""
    return _edge_state(before) != _edge_state(after)


def _edge_state(edge: Edge) -> object:
    return edge.generation, edge.deleting, edge.status.nodes, edge.status.holders, edge.status.thumbprint


def table_entry(route: Route, certificate: StoredCertificate | None, users: Users | None) -> Document:
    """Leave out whatever has its default, so that a new setting does not change the revision of existing routes."""
    spec = route.spec
    entry: Document = {"backends": [] if spec.redirect else list(map(str, spec.backends))}
    if certificate is not None:
        entry["certificate"] = {"id": certificate.id, "digest": certificate.digest}
    if spec.hold_until is not None:
        entry["holdSeconds"] = spec.max_hold_seconds
        if spec.hold_seconds is None:
            entry["longestHoldSeconds"] = LONGEST_HOLD_SECONDS
    if spec.basic_auth is not None:
        entry["basicAuth"] = {"project": route.project, "secret": spec.basic_auth.secret, "users": []}
        if users is not None:
            entry["basicAuth"] |= {"users": list(users.names), "revision": users.revision}
    settings = {
        # Not rendered, but it causes a reload when the jobs become ready. HAProxy then forgets the checks that they
        # have failed, so a proxy that has confirmed a ready route is forwarding its requests.
        "unready": spec.forwards_http and bool(spec.backends) and not spec.is_ready,
        "cuts": spec.has_standby and spec.listen is not None,
        "host": None if spec.host == route.name else spec.host,
        "path": spec.prefix,
        "redirect": None if spec.has_ended else spec.redirect,
        "scaledToZero": spec.scaled_to_zero and spec.forwards_http,
        "plain": spec.tls is False,
        "http2": spec.http2,
        "errorPage": spec.error_page,
        "stripPrefix": spec.strip_prefix,
        "appendSlash": spec.append_slash,
        "allowFrom": list(spec.allow_from or ()),
        "responseHeaders": spec.response_headers,
    }
    return entry | {name: value for name, value in settings.items() if value}


def revision_of(document: Document) -> str:
    return fingerprint(document)[:16]


def read_table(job: JobSpec, reader: Reader) -> Document:
    """Return everything that a proxy's configuration is rendered from. It is shared, so do not change it."""
    edge = find_edge(reader)
    return _tables_of(edge, served_routes(reader, edge) if edge else ())(job.proxy, tuple(job.requirements.host_ports))


@cache_last
def _tables_of(edge: Edge | None, served: Sequence[Route]) -> Callable[[str | None, tuple[str, ...]], Document]:
    """Each proxy's table is built once for all edge nodes, until the edge or a route is written."""
    return cache(partial(_build_table, edge, served))


def _build_table(edge: Edge | None, served: Sequence[Route], proxy: str | None, ports: Sequence[str]) -> Document:
    routes = [route for route in served if route.spec.proxy == proxy]
    table: Document = {
        "proxy": proxy,
        "ports": [first_port([port]) for port in ports],
        "routes": {route.name: _stored_entry(route) for route in routes},
        "thumbprint": edge.status.thumbprint if edge and proxy == HTTP else "",
    }
    if edge and edge.spec.ipv6:
        table["ipv6"] = True
    if edge and edge.spec.trusted_proxies and proxy == HTTP:
        table["trustedProxies"] = list(edge.spec.trusted_proxies)
    if limits := _hold_limits(routes):
        table["holdLimits"] = limits
    if edge is not None and proxy == HTTP:
        table["log"] = _log_settings(edge, routes)
        # This includes the port routes, because nginx cannot check a backend.
        if checks := {each.id: each.endpoint for route in served for each in route.spec.all_checks if each.id}:
            table["checks"] = checks
    return table | {"revision": revision_of(table)}


@IdentityCache
def _stored_entry(route: Route) -> Document:
    return table_entry(route, route.status.certificate, route.status.users)


def read_bundle_tags(reader: Reader) -> dict[str, str]:
    """Return the bundle of each route. The table omits them, since a change of owner alone needs no reload."""
    edge = find_edge(reader)
    routes = (*reader.list_all(Route), *(served_routes(reader, edge) if edge else ()))
    return {route.name: bundle_tag(route.project, route.spec.bundle) for route in routes}


def with_ports(table: Document, ports: Sequence[int]) -> Document:
    changed = without(table, "revision") | {"ports": ports}
    return changed | {"revision": revision_of(changed)}


def _log_settings(edge: Edge, routes: Sequence[Route]) -> Document:
    """A request is logged under its route's UID, so that the host's next owner cannot read it."""
    return {
        "showsClients": edge.spec.request_log,
        "routes": {route.name: {"uid": route.uid, **_server_names(route.spec)} for route in routes},
    }


@IdentityCache
def _server_names(route: RouteSpec) -> Document:
    return {
        "jobs": {str(place): to_wire_name(job_ref(place.job).name) for place in route.backends},
        "instances": {
            str(place): route.instances[place.job] for place in route.backends if place.job in route.instances
        },
        "lineup": fingerprint(route.instances)[:6],
    }


def _hold_limits(routes: Sequence[Route]) -> dict[str, int]:
    """Share an edge node's held requests equally between the projects that hold any, and then between their routes."""
    holding = [route for route in routes if route.spec.hold_until is not None]
    per_project = Counter(route.project for route in holding)
    return {route.name: MAX_HELD_REQUESTS // len(per_project) // per_project[route.project] for route in holding}


def revisions_in(table: Document) -> dict[str, str]:
    revisions = {name: revision_of(entry) for name, entry in table["routes"].items()}
    return revisions | ({CHALLENGES: table["thumbprint"]} if table["thumbprint"] else {})


def secret_changed(tx: Tx, project: str, name: str) -> None:
    """Enqueue the routes that take their certificate or their users from this secret."""
    for route in listing.list_refs(tx, "route", spec_index.using_secret(project, name)):
        queue.enqueue(tx, route)
