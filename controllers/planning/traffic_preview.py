"""Reads from a sandbox what a loss or a drain would do to routes and addresses."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.traffic import describe_obstacles, find_edge, find_edge_address, served_routes
from rmctl.controllers.planning.sandbox import Reconcile, Sandbox
from rmctl.controllers.workloads.disruption.policy import is_serving
from rmctl.resources.canonical_json import Document
from rmctl.resources.durations import format_duration
from rmctl.resources.kinds.address import Address, AddressStatus
from rmctl.resources.kinds.drain import DrainStatus, StayingAddress
from rmctl.resources.kinds.edge import service_name
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node_service import PROJECT
from rmctl.resources.kinds.route import HTTP, Route
from rmctl.resources.names import Ref, job_ref
from rmctl.resources.records.allocation import DRAINING
from rmctl.resources.records.proxies import REQUEST_DRAIN_SECONDS

NO_JOB = "no ready job is left for it"


class TrafficPreview:
    """Where routes and addresses would go after a loss, and when. Create it before the nodes are lost."""

    def __init__(self, sandbox: Sandbox, lost: Collection[str], reader: FleetReader) -> None:
        self._sandbox, self._lost, self._lost_at = sandbox, set(lost), reader.now
        self._front, routes = find_edge_address(reader), reader.list_all(Route)
        self._edges = {proxy: _edge_nodes(proxy, reader) for proxy in {route.spec.proxy for route in routes}}
        self._addresses = [each for each in reader.list_all(Address) if self._lost.intersection(each.status.holders)]
        self._routes = [each for each in routes if self._lost & (_backends(each) | self._edges[each.spec.proxy])]
        self._back_at = {each.ref: reader.now for each in self._routes if _backends(each) - self._lost}
        sandbox.on_reconcile.append(self._note)

    def _note(self, reconcile: Reconcile) -> None:
        resource, status = reconcile.resource, reconcile.decision.status
        holders = status.holders if isinstance(status, AddressStatus) else ()
        nodes = _backends(resource) if isinstance(resource, Route) else set(holders)
        if nodes - self._lost:
            self._back_at.setdefault(resource.ref, reconcile.reader.now)

    def rows(self, reader: FleetReader, stranded: Collection[Job]) -> Iterator[Document]:
        """`stranded` are the jobs that are running in the sandbox, but could not really start."""
        for address in self._addresses:
            after = reader.by_name(Address, address.name) or address
            yield {"name": str(address.ref), "project": address.project} | self._address_outcome(after, stranded)
        front = find_edge_address(reader)
        for route in self._routes:
            outcome = self._route_outcome(reader.by_name(Route, route.name, route.project) or route, front, stranded)
            yield {"name": str(route.ref), "project": route.project} | outcome

    def _address_outcome(self, address: Address, stranded: Collection[Job]) -> Document:
        unserved = {job.status.node for job in stranded if job.spec.address == address.name}
        if (holders := set(address.status.holders) - self._lost - unserved) and address.ref in self._back_at:
            return self._back(self._back_at[address.ref], holders)
        if others := {node: each for node, each in address.status.obstacles.items() if node not in self._lost}:
            return self._down(f"no edge node can take it: {describe_obstacles(address.spec, others)}")
        return self._down(NO_JOB)

    def _route_outcome(self, route: Route, front: Address | None, stranded: Collection[Job]) -> Document:
        edges = self._edges[route.spec.proxy]
        backends = _backends(route, without={job.ref for job in stranded}) - self._lost
        if not edges or (self._front is not None and edges.isdisjoint(self._front.status.holders)):
            return {"outcome": "idle", "reason": "is already unreachable"}
        if edges <= self._lost:
            return {"outcome": "down", "reason": "no edge node is left"}
        if front is not None:
            holders = set(front.status.holders) - self._lost
            if not holders:
                return self._down(f"no edge node can take {front.ref}")
            if not holders <= edges:
                return self._down(f"its proxy is not running on {min(holders - edges)}, which takes {front.ref}")
        if not backends or route.ref not in self._back_at:
            return self._down(NO_JOB)
        back_at = self._back_at[route.ref]
        if front is not None:
            has_moved = any(address.ref == front.ref for address in self._addresses)
            return self._back(max(back_at, self._back_at.get(front.ref, 0.0)) if has_moved else back_at, backends)
        outcome = self._back(back_at, backends)
        if unreachable := edges & self._lost:
            outcome["target"] += f"; clients that DNS sends to {', '.join(sorted(unreachable))} still fail"
        return outcome

    def _back(self, at: float, nodes: Collection[str]) -> Document:
        target = ", ".join(sorted(map(self._sandbox.launches.describe, nodes)))
        return {"outcome": "back", "backAfterSeconds": round(at - self._lost_at, 1), "target": target}

    def _down(self, reason: str) -> Document:
        problem = self._sandbox.problem
        return {"outcome": "unknown" if problem else "down", "reason": problem or reason}


class EdgeDrainPreview:
    """Whether the edge could do without the drained nodes. Create it before the drains."""

    def __init__(self, sandbox: Sandbox, nodes: Sequence[str], reader: FleetReader) -> None:
        self.staying: dict[str, StayingAddress] = {}
        """The edge's address by node, where no other edge node would take it."""
        edge, serving = find_edge(reader), _edge_nodes(HTTP, reader)
        others = serving.difference(nodes)
        is_replaced = any(all(block.reason != DRAINING for block in reader.blocks(node)) for node in others)
        is_needed = edge is not None and not is_replaced and bool(served_routes(reader, edge))
        self._last_nodes = sorted(serving - others) if is_needed else []
        sandbox.on_reconcile.append(self._note)
        self._nodes = nodes
        self._address = find_edge_address(reader)
        self._replaced = sorted(serving - others) if is_replaced else []

    def _note(self, reconcile: Reconcile) -> None:
        node, status = reconcile.resource.name, reconcile.decision.status
        if isinstance(status, DrainStatus) and node in self._nodes:
            self.staying.pop(node, None)
            if status.address is not None and status.address.obstacle is not None:
                self.staying[node] = status.address

    def warnings(self, *, forced: bool) -> Iterator[str]:
        for node, address in self.staying.items() if forced else ():
            yield f"every route goes down with {node}: {address.ref} {address.reason}"
        if self._last_nodes and not self.staying:
            yield f"every route goes down with {', '.join(self._last_nodes)}: no other edge node is in service"
        for node in self._replaced:
            if self._address is None:
                yield f"the proxies on {node} keep serving: take it out of DNS or the load balancer before it goes down"
            elif node in self._address.status.holders and node not in self.staying:
                yield f"{self._address.ref} leaves {node}: {_describe_cut(self._address)}"


def _describe_cut(address: Address) -> str:
    if address.spec.aws is not None:
        return "its open connections are cut"
    return (
        f"new connections wait while open requests get up to {format_duration(REQUEST_DRAIN_SECONDS)} to finish; longer"
        " ones, WebSockets, event streams and connections to port routes are then cut"
    )


def _edge_nodes(proxy: str, reader: FleetReader) -> set[str]:
    """Return the nodes that run the proxy. A route's `status.edges` omits those that are still reloading."""
    jobs = reader.bundle_jobs(service_name(proxy), PROJECT)
    return {job.spec.job_name for job in jobs if job.spec.proxy and is_serving(job)}


def _backends(route: Route, without: Collection[Ref] = ()) -> set[str]:
    places = route.spec.backends if route.spec.is_ready else ()
    return {place.node for place in places if not without or job_ref(place.job, route.project) not in without}
