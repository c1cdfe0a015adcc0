"""Who has claimed which hosts, ports and addresses, and the routing table that follows from it."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence

from rmctl.controllers.runtime.reader import Reader
from rmctl.resources.canonical_json import Document, fingerprint
from rmctl.resources.kinds.address import Address, AddressObstacle, AddressSpec
from rmctl.resources.kinds.bundle import Bundle, Claim
from rmctl.resources.kinds.edge import Edge
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.kinds.job_references import first_port
from rmctl.resources.kinds.route import CHAIN_KEY, HTTP, PRIVATE_KEY, Route, RouteSpec
from rmctl.resources.names import Ref, job_ref, to_wire_name
from rmctl.resources.records.certificate import StoredCertificate
from rmctl.resources.records.floating import Rank, unit_name
from rmctl.resources.records.messages import abridged
from rmctl.store import listing, queue, resources
from rmctl.store.db.transaction import Tx

MAX_NAMED_NODES = 5
MAX_HELD_REQUESTS = 1000
CHALLENGES = "acme"
"""The key under which a proxy confirms the thumbprint that it answers challenges with."""


def list_claims(tx: Tx) -> Mapping[Claim, Sequence[Ref]]:
    """Return the bundles whose specs name each host, port or address. This scans the stored specs."""
    claims = defaultdict(list)
    for bundle in resources.list_with_fields(tx, "bundle", "routes", "address"):
        for _, claim in bundle.spec.claims() if isinstance(bundle, Bundle) and not bundle.deleting else ():
            claims[claim].append(bundle.ref)
    return claims


def enqueue_addresses(tx: Tx, ranks: Iterable[Rank]) -> None:
    """Enqueue the addresses of these ranks, and their bundles, whose fitness depends on keepalived."""
    ips = {rank.ip for rank in ranks}
    for address in (each for each in (resources.list_all(tx, "address") if ips else ()) if each.spec.ip in ips):
        queue.enqueue(tx, address.ref)
        kind, _, name = address.status.user.partition("/")
        if kind == "bundle" and resources.contains(tx, user := Ref(kind, name, address.spec.project)):
            queue.enqueue(tx, user)


def enqueue_routes(tx: Tx, hosts: Collection[str]) -> None:
    for route in listing.list_refs(tx, "route") if hosts else ():
        if route.name in hosts:
            queue.enqueue(tx, route)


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
        case "NotSetUp" if ip is None:
            return f"{names} {is_} not among the instances that rmctl has launched on AWS"
        case "NotSetUp":
            return f"{names} {has} not been set up: run `rmctl node address {ip}` there, as root"
        case "Unheard":
            return f"{names} {is_} not being heard"
        case "NoProxy":
            return f"the proxy is not ready on {names}"
        case "NoKeepalived":
            return f"keepalived is not running on {names}: run `systemctl start {unit_name(ip or '')}` there"
        case "Drained":
            return f"{names} {is_} drained: run `rmctl uncordon {nodes[0]}`"


def refusal_of(route: Route, edge: Edge, rivals: Iterable[Route]) -> str:
    """Return why the edge does not serve the route. Admission prevents this, but `allow` can change afterwards."""
    allowed = (
        other for other in rivals if not other.deleting and not edge.spec.refusal(other.project, other.spec.claim)
    )
    is_second = any((other.created_at, other.uid) < (route.created_at, route.uid) for other in allowed)
    return edge.spec.refusal(route.project, route.spec.claim) or ("another project claimed it first" * is_second)


def served_routes(reader: Reader, edge: Edge) -> list[Route]:
    by_name = defaultdict(list)
    for route in reader.list_all(Route):
        by_name[route.name].append(route)
    routes = (route for name in sorted(by_name) for route in by_name[name] if not route.deleting)
    return [route for route in routes if not refusal_of(route, edge, by_name[route.name])]


def table_entry(route: RouteSpec, certificate: StoredCertificate | None) -> Document:
    entry: Document = {"backends": list(map(str, route.backends))}
    if certificate is not None:
        entry["certificate"] = {"id": certificate.id, "digest": certificate.digest}
    if route.hold_until is not None:
        entry["holdSeconds"] = route.max_hold_seconds
    return entry | ({"cuts": True} if route.has_standby and route.listen else {})


def revision_of(document: Document) -> str:
    return fingerprint(document)[:16]


def read_table(job: JobSpec, reader: Reader) -> Document:
    """Return everything that a proxy's configuration is rendered from."""
    edge = find_edge(reader)
    routes = [route for route in (served_routes(reader, edge) if edge else ()) if route.spec.proxy == job.proxy]
    table: Document = {
        "proxy": job.proxy,
        "ports": [first_port([port]) for port in job.requirements.host_ports],
        "routes": {route.name: table_entry(route.spec, route.status.certificate) for route in routes},
        "thumbprint": edge.status.thumbprint if edge and job.proxy == HTTP else "",
    }
    if limits := _hold_limits(routes):
        table["holdLimits"] = limits
    if edge is not None and job.proxy == HTTP:
        table["log"] = _log_settings(edge, routes)
    return table | {"revision": revision_of(table)}


def _log_settings(edge: Edge, routes: Sequence[Route]) -> Document:
    """A request is logged under its route's UID, so that the host's next owner cannot read it."""
    return {
        "showsClients": edge.spec.request_log,
        "routes": {route.name: {"uid": route.uid, "jobs": _jobs_by_endpoint(route.spec)} for route in routes},
    }


def _jobs_by_endpoint(route: RouteSpec) -> dict[str, str]:
    return {str(place): to_wire_name(job_ref(place.job).name) for place in route.backends}


def _hold_limits(routes: Sequence[Route]) -> dict[str, int]:
    """Share an edge node's held requests equally between the projects that hold any, and then between their routes."""
    holding = [route for route in routes if route.spec.hold_until is not None]
    per_project = Counter(route.project for route in holding)
    return {route.name: MAX_HELD_REQUESTS // len(per_project) // per_project[route.project] for route in holding}


def revisions_in(table: Document) -> dict[str, str]:
    revisions = {name: revision_of(entry) for name, entry in table["routes"].items()}
    return revisions | ({CHALLENGES: table["thumbprint"]} if table["thumbprint"] else {})


def secret_written(tx: Tx, project: str, key: str) -> None:
    """Enqueue the routes that may take their certificate from a secret with this key."""
    for route in listing.list_refs(tx, "route") if key in (CHAIN_KEY, PRIVATE_KEY) else ():
        if route.project == project:
            queue.enqueue(tx, route)
