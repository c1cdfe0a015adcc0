"""Invariants of routes, ranks and other bundles' lists: they follow the active replica, and converge on it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources import conditions
from rmctl.resources.kinds.address import Address
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.edge import Edge
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_fields.references import Place, reference_of
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.node_service import NodeService
from rmctl.resources.kinds.route import HTTP, Route
from rmctl.resources.names import bundle_of, job_key, job_ref
from rmctl.resources.records.allocation import DRAINING
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.floating import address_driver
from rmctl.resources.records.proxies import CONFIG
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import ResourceDeleted, ResourceWritten
from tests.simulation.health.readiness_laws import ready_instance
from tests.simulation.laws import Laws
from tests.simulation.model.machine import Process
from tests.simulation.promises import FalseGreen, Harm, LimitPassed, NotServing
from tests.simulation.traffic.failover_laws import active_role
from tests.simulation.traffic.list_laws import ENDPOINT

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent
    from tests.simulation.world import World

CLOSING_TIMEOUT_SECONDS = 15.0


class TrafficLaws(Laws):
    """A commit can hold several reconciles, so what it records may match any state that it has passed through."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._routes: dict[str, Route] = {}
        self._claims: dict[str | None, set[str]] = {}
        """By bundle UID."""
        self._front: Address | None = None
        self._unlisted_at: dict[str, float] = {}
        self._forced: set[str] = set()
        self._former_roles: set[tuple[str | None, str]] = set()
        """By bundle UID, the roles that stopped being active in the current commit."""
        self._tables: list[dict[str, list[str]]] = [{}]
        """The backends of each claim's first owner, at each point of the current commit."""
        self._routed: dict[str, set[tuple[str, str]]] = defaultdict(set)
        """The projects and bundles whose routes have ever led to each address and port."""
        self._written_off: set[str] = set()
        """The proxy instances whose node an operator has declared lost or deleted."""

    def notified(self, note: object) -> None:
        match note:
            case ResourceWritten(resource=Bundle() as bundle, before=before):
                self._former_roles.add((bundle.uid, active_role(before)))
                self._claims[bundle.uid] = (
                    set() if bundle.deleting else {each.claim for _, each in bundle.spec.routes()}
                )
            case ResourceWritten(resource=Route() as route):
                before, self._routes[route.uid] = self._routes.get(route.uid, route), route
                is_claimed = before.spec.claim in self._claims.get(before.owner, ())
                if before.owner != route.owner and is_claimed and before.spec.takeover is None:  # that one may return
                    self.world.fail(LimitPassed(f"{route.ref} is taken from {before.spec.bundle}, which claims it"))
                self._note_table()
                for place in route.spec.backends:
                    self._routed[str(place)].add((route.project, route.spec.bundle))
            case ResourceWritten(resource=Node() as node) | ResourceDeleted(resource=Node() as node):
                if node.status.given_up or isinstance(note, ResourceDeleted):
                    self._written_off |= {proxy.facts.id for proxy in self._proxies() if proxy.facts.node == node.name}
            case ResourceDeleted(resource=Route() as route):
                del self._routes[route.uid]
                self.world.authority.abandoned.add(route.spec.entrance)
                self._note_table()
            case ResourceWritten(resource=Drain() as drain, before=Drain() as before):
                if drain.status.force:
                    self._forced.add(drain.spec.node)
                if drain.status.phase == "done" != before.status.phase:
                    self._check_drained(drain)
            case ResourceWritten(resource=Address() as address, before=before):
                self._front = address if address.status.user.startswith("edge/") else None
                now = self.world.scheduler.now
                self._unlisted_at = {node: self._unlisted_at.get(node, now) for node in address.status.obstacles}
                if isinstance(before, Address):
                    self._check_closed_first(address, before)
            case ResourceDeleted(resource=Edge()):
                self.world.authority.abandoned.update(route.spec.entrance for route in self._routes.values())
            case _:
                pass

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        """No job starts where a running proxy sends another bundle's requests."""
        if (job := self.world.watcher.jobs.get(command.job_uid)) is None:
            return
        for port in command.spec.requirements.host_ports:
            endpoint = f"{agent.inventory.address}:{port.removesuffix('/tcp')}"
            if endpoint not in self._routed or (job.project, job.spec.bundle) in self._routed[endpoint]:
                continue
            self.world.counts["reused ports"] += 1
            for proxy in self._proxies():
                if endpoint in ENDPOINT.findall(proxy.file(CONFIG) or "") and proxy.facts.id not in self._written_off:
                    text = f"{job.ref} starts at {endpoint}, a backend of the proxy on {proxy.facts.node}"
                    self.world.fail(LimitPassed(text))

    def _proxies(self) -> list[Process]:
        return [process for process in self.world.processes() if process.running and process.command.spec.proxy]

    def _check_drained(self, drain: Drain) -> None:
        """A drain does not leave the edge's address on a node that the server knows to be its only holder."""
        name, proxies = drain.spec.node, [job for job in self.world.watcher.jobs.values() if job.spec.proxy == HTTP]
        if self._front is None or self._front.status.holders != (name,) or drain.status.force or drain.spec.targets:
            return
        holders = [node.name for node in self.world.nodes if node.ranks.held]
        if holders == [name] and any(job.spec.job_name != name and ready_instance(job) for job in proxies):
            self.world.fail(f"{drain.ref} is done, although {name} still holds {self._front.ref}")

    def _check_closed_first(self, address: Address, before: Address) -> None:
        """A reachable holder that is drained without force closes its connections before it is outranked."""
        world, status = self.world, address.status
        if not world.lan.request_seconds or [status.obstacles.get(name) for name in status.holders] != ["Drained"]:
            return
        node = world.node(status.holders[0])
        waited = world.scheduler.now - self._unlisted_at[node.name]
        is_undisturbed = node.link.open and node.connected_at is not None and world.seconds_since_fault() > waited
        if (
            not is_undisturbed
            or waited > CLOSING_TIMEOUT_SECONDS
            or node.name in self._forced
            or _is_outranked(node.name, before)
        ):
            return
        world.counts["checks of a closing holder"] += 1
        if node.ranks.held and not node.ranks.has_closed and _is_outranked(node.name, address):
            world.fail(f"{address.ref} is taken from {node.name}, whose connections are open: {status.ranks}")

    def _note_table(self) -> None:
        self._tables.append({name: list(map(str, route.spec.backends)) for name, route in self._owned().items()})

    def _owned(self) -> dict[str, Route]:
        newest_first = sorted(self._routes.values(), key=lambda route: (route.created_at, route.uid), reverse=True)
        return {route.name: route for route in newest_first if not route.deleting}

    def command_issued(self, command: EffectRecord) -> None:
        request = command.request
        if command.kind == "SetRank" and request["rank"]:
            self.world.counts["ranks"] += 1
            for job in (self.world.watcher.jobs[instance.partition(".")[0]] for instance in request["instances"]):
                if not job.spec.proxy and not self._was_active(job.owner, job.spec.role):
                    self.world.fail(f"{command.target} gets rank {request['rank']} for {job.ref}, a standby")
        for name, entry in request.get("table", {}).get("routes", {}).items():
            if all(table.get(name) != entry["backends"] for table in self._tables):
                self.world.fail(f"{command.owner} sends {name} to {entry['backends']}, not as in {self._tables[-1]}")

    def committed(self, notes: Sequence[object]) -> None:
        for route in (route for route in self._routes.values() if not route.deleting):
            for place in route.spec.backends:  # those of the former bundle, too, if the route has been taken over
                role = active_role(self._owner_named(bundle_of(job_ref(place.job)).name))
                if _role_of(place) != role:
                    self.world.fail(f"{route.ref} leads to {place}, but {role} is active")
        for note in notes:
            match note:
                case ResourceWritten(resource=Job() as job, before=before):
                    self._check_peers(job, before if isinstance(before, Job) else None)
                case _:
                    pass
        self._former_roles.clear()
        del self._tables[:-1]

    def _check_peers(self, job: Job, before: Job | None) -> None:
        for key, places in job.spec.peers.items():
            used = self._owner_named(reference_of(key).bundle)
            is_new = before is None or before.spec.peers.get(key) != places
            if used is not None and is_new and not all(self._was_active(used.uid, _role_of(each)) for each in places):
                self.world.fail(f"{job.ref} is given {places}, but {active_role(used)} is active")

    def _owner_named(self, name: str | None) -> Bundle | NodeService | None:
        owners = reversed(self.world.watcher.owners.values())  # deleted bundles of the same name come first
        return next((owner for owner in owners if owner.name == name), None)

    def _was_active(self, bundle: str | None, role: str) -> bool:
        return role == active_role(self.world.watcher.owners.get(bundle or "")) or (bundle, role) in self._former_roles

    def leftovers(self, tx: Tx) -> Iterator[str | Harm]:
        for bundle in resources.list_all(tx, "bundle"):
            claimed = sorted(name for _, (kind, name) in bundle.spec.claims() if kind == "route")
            routes = sorted(route.spec.claim for route in self._routes.values() if route.owner == bundle.uid)
            if claimed != routes:
                yield f"{bundle.ref} claims {claimed}, but owns {routes}"
        for edge in resources.list_all(tx, "edge"):
            for route in self._routes.values():
                yield from self._route_problems(route, edge)
        for address in resources.list_all(tx, "address"):
            yield from self._address_problems(address, tx)

    def _route_problems(self, route: Route, edge: Edge) -> Iterator[str | Harm]:
        """Every proxy has the ready jobs of the active replica, and the latest certificate."""
        backends = sorted(
            f"{self.world.node(process.facts.node).inventory.address}:{process.facts.ports[0].partition('/')[0]}"
            for job, process in self._serving()
            if (job.owner, job.spec.entry) == (route.owner, route.spec.job)
        )
        proxies = [(job, process) for job, process in self._serving() if job.spec.proxy == route.spec.proxy]
        has_acme = edge.spec.acme is not None
        holders = {node.name for node in self.world.nodes if node.ranks.held}
        is_reachable = any(edge.spec.address is None or process.facts.node in holders for _, process in proxies)
        issued = self.world.authority.latest.get(route.spec.entrance)
        if not any(job.spec.proxy == route.spec.proxy for job in self.world.watcher.jobs.values()):
            yield NotServing(f"{route.ref} has no proxy")
        for job, process in proxies:
            listed = sorted(ENDPOINT.findall(_section_of(route, process.file(CONFIG) or "")))
            if backends and listed != backends:
                yield NotServing(f"{job.ref} lists {listed}, but {backends} are ready")
            has_latest = issued is not None and any(issued.chain in file.text for file in process.command.files)
            if has_acme and is_reachable and route.spec.host and not has_latest:
                yield f"{job.ref} lacks the latest certificate of {route.name}"
        ready = conditions.find(route.status.conditions, "Ready")
        if not is_reachable and ready is not None and ready.reason == "Serving":
            yield FalseGreen(f"{route.ref} is unreachable, but reports {ready}")
        if backends and is_reachable and (has_acme or route.spec.listen) and (ready is None or ready.status != "True"):
            yield f"{route.ref} is served, but reports {ready}"

    def _address_problems(self, address: Address, tx: Tx) -> Iterator[str | Harm]:
        """One listed node holds the address, and outranks every other node that has been set up for it."""
        is_edges = any(edge.spec.address == address.name for edge in resources.list_all(tx, "edge"))
        nodes = resources.list_all(tx, "node")
        drained = {node.name for node in nodes if any(each.reason == DRAINING for each in node.status.no_schedule)}
        listed = {
            process.facts.node
            for job, process in self._serving()
            if self.world.node(process.facts.node).has_driver(address_driver(address.spec.ip))
            if job.spec.address == address.name
            or (is_edges and job.spec.proxy == HTTP and job.status.node not in drained)
        }
        holders = [node for node in self.world.nodes if node.ranks.held]
        names = tuple(node.name for node in holders)
        if address.status.holders != names:
            yield f"{address.ref} reports {address.status.holders}, but is held by {names}"
        if listed and (len(names) != 1 or names[0] not in listed):
            yield NotServing(f"{address.ref} is held by {names}, but belongs on one of {sorted(listed)}")
        for node in self.world.nodes if listed else ():
            if bool(node.ranks.granted.rank) != (node.name in listed) or node.ranks.value != node.ranks.granted.rank:
                yield f"{node.name} has {node.ranks.granted} and writes {node.ranks.value}; listed: {sorted(listed)}"

    def _serving(self) -> Iterator[tuple[Job, Process]]:
        """Yield the ready jobs of active replicas and node services."""
        for job in self.world.watcher.jobs.values():
            process = self.world.find_process(job.status.node, ready_instance(job))
            is_active = job.spec.role == active_role(self.world.watcher.owners.get(job.owner or ""))
            if is_active and process is not None and process.facts.state == "ready" and process.facts.ready:
                yield job, process


def _is_outranked(node: str, address: Address) -> bool:
    ranks = address.status.ranks
    return any(rank > ranks.get(node, 0) for rank in ranks.values())


def _section_of(route: Route, config: str) -> str:
    """A port's proxy serves only that route."""
    if route.spec.host is None:
        return config
    return config.partition(f"\nbackend host_{route.name}\n")[2].partition("\nbackend ")[0]


def _role_of(place: Place) -> str:
    key = job_key(place.job)
    return "" if key is None else key.role
