"""Says which resources serve, and which unreachable machine holds one up, by looking at the simulated machines."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from typing import TYPE_CHECKING, Any

from rmctl.resources.kinds.address import Address
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.edge import Edge
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.node_service import NodeService
from rmctl.resources.kinds.route import HTTP, Route
from rmctl.resources.kinds.volume import Volume
from rmctl.resources.names import job_display_name
from rmctl.resources.records.proxies import CONFIG
from rmctl.resources.resource import ManagedResource
from rmctl.resources.status.health import health_of
from tests.simulation.model.agent import HEARTBEAT_SECONDS, SimAgent
from tests.simulation.model.machine import Process
from tests.simulation.traffic.failover_laws import active_role
from tests.simulation.traffic.list_laws import ENDPOINT

if TYPE_CHECKING:
    from tests.simulation.world import World

AnyResource = ManagedResource[Any, Any]


class MachineView:
    """What serves at one instant. The specs say what should serve, and only the machines say what does."""

    def __init__(self, world: World, resources: Collection[AnyResource]) -> None:
        self._world = world
        self._edges = [resource for resource in resources if isinstance(resource, Edge)]
        self._nodes = {each.name for each in resources if isinstance(each, Node) and each.status.phase != "booting"}
        self._volumes = {(each.project, each.name): each for each in resources if isinstance(each, Volume)}
        self._ready: dict[str, list[Process]] = defaultdict(list)
        for process in world.processes():
            if process.facts.state == "ready" and process.facts.ready:
                self._ready[process.facts.uid].append(process)
        self._services = [job for job in world.watcher.jobs.values() if self._should_serve(job)]

    def _should_serve(self, job: Job) -> bool:
        """The watcher checks `completed` against the machines. Work that ends by itself has no one to serve."""
        is_over = job.spec.is_over(self._world.scheduler.now) or job.status.phase == "completed"
        is_finite = job.spec.runs_to_completion or job.spec.schedule is not None or job.spec.tasks is not None
        return job.spec.active and not (job.deleting or is_over or is_finite)

    def outage(self, resource: AnyResource) -> str:
        """Say why the resource does not serve. Returns an empty string if it does, or if it need not."""
        match resource:
            case Job() if self._should_serve(resource) and not self._ready[resource.uid]:
                return "no machine has a ready instance of it"
            case Job() if self._is_run_missing(resource):
                return "no machine is running it"
            case Bundle() | NodeService():
                return self._owner_outage(resource)
            case Node() if not self._is_in_touch(resource.name):
                return "its agent is down or cut off"
            case Volume():
                return self._volume_outage(resource)
            case Address():
                return self._address_outage(resource)
            case Edge():
                return "" if self._proxies(HTTP) else "a client reaches no ready proxy"
            case Route():
                return self._route_outage(resource)
            case _:
                return ""

    def _is_run_missing(self, job: Job) -> bool:
        """Finite work need not be running, but must be if the server says so."""
        is_claimed = job.spec.runs_to_completion and job.status.phase == "running"
        return is_claimed and not any(process.facts.uid == job.uid for process in self._world.processes())

    def is_sound(self, node: Node) -> bool:
        """Whether no fault has cut the node off, and nobody has asked for its machine to end."""
        is_connected = self._is_in_touch(node.name) and self._world.node(node.name).connected_at is not None
        hangs = () if self._world.cluster is None else self._world.cluster.hangs
        is_server_hung = any(ends > self._world.scheduler.monotonic for _, ends in hangs)
        return is_connected and node.status.terminate is None and not is_server_hung

    def absent_node(self, resource: AnyResource) -> str:
        """Return an unreachable node that accounts for the resource's trouble, because it holds a job or the data."""
        match resource:
            case Volume():
                nodes = [resource.node]
            case Route() if health_of(resource).reason != "NoBackend":  # its claim or certificate is its own fault
                return ""
            case Route():
                jobs = [
                    job for job in self._services if (job.owner, job.spec.entry) == (resource.owner, resource.spec.job)
                ]
                nodes = [job.status.node for job in jobs]
            case Edge():
                nodes = [job.status.node for job in self._services if job.spec.proxy == HTTP]
            case Address():
                nodes = [job.status.node for job in self._services if self._uses(job, resource)]
            case _:
                nodes = [job.status.node for job in self._services if resource.uid in (job.uid, job.owner)]
        if nodes and all(map(self._is_absent, nodes)):
            return nodes[0] or ""
        return self.absent_data_node(resource)

    def _is_absent(self, name: str | None) -> bool:
        """Whether a machine that has joined, and whose node still exists, is out of reach."""
        return name in self._nodes and self._world.find_node(name) is not None and not self._is_in_touch(name)

    def _uses(self, job: Job, address: Address) -> bool:
        is_edges = any(edge.spec.address == address.name for edge in self._edges)
        return job.spec.address == address.name or (is_edges and job.spec.proxy == HTTP)

    def absent_data_node(self, resource: AnyResource) -> str:
        """Return the unreachable node with the persistent data of a job that is down, or of such a job of a bundle."""
        for job in self._services:
            if resource.uid not in (job.uid, job.owner) or self._on_the_lan(job):
                continue
            for volume in filter(None, (self._volumes.get((job.project, name)) for name in job.spec.volumes.values())):
                is_replaced = volume.status.operation is not None or not volume.is_persistent
                if self._is_absent(volume.node) and not is_replaced:
                    return volume.node or ""
        return ""

    def _owner_outage(self, owner: Bundle | NodeService) -> str:
        jobs = self._active_jobs(owner)
        if isinstance(owner, NodeService):
            # After `rmctl stop` without `--now`, a job serves until it exits.
            owned = (job for job in self._world.watcher.jobs.values() if job.owner == owner.uid)
            is_down = bool(jobs) and not any(self._ready[job.uid] for job in owned)
            return "no machine has a ready instance of it" if is_down else ""
        down = {job.spec.entry for job in self.list_down_jobs(owner)}
        return f"no machine on the LAN has a ready instance of {', '.join(sorted(down))}" if down else ""

    def _active_jobs(self, owner: Bundle | NodeService) -> list[Job]:
        return [job for job in self._services if job.owner == owner.uid and job.spec.role == active_role(owner)]

    def list_down_jobs(self, bundle: Bundle) -> list[Job]:
        """Return the active replica's jobs whose whole entry is down."""
        jobs = self._active_jobs(bundle)
        serving = {job.spec.entry for job in jobs if self._on_the_lan(job)}
        return [job for job in jobs if job.spec.entry not in serving]

    def _on_the_lan(self, job: Job) -> list[Process]:
        return [process for process in self._ready[job.uid] if process.facts.node not in self._world.lan.isolated]

    def is_due_to_fail_over(self, bundle: Bundle) -> bool:
        """Whether `afterSeconds` applies: the active replica is isolated, and the only server hears a ready standby."""
        jobs, role = [job for job in self._services if job.owner == bundle.uid], active_role(bundle)
        if self._world.cluster is not None or not all(self._ready[job.uid] for job in jobs):
            return False
        nodes = {self._world.node(process.facts.node) for job in jobs for process in self._ready[job.uid]}
        standby = {self._world.node(self._ready[job.uid][0].facts.node) for job in jobs if job.spec.role != role}
        last_heard = min((node.arrivals[-1][0] for node in nodes if node.arrivals), default=0.0)
        is_paced = all(_is_paced_since(node, last_heard) for node in nodes)
        is_heard = all(node.link.open and node.connected_for() > 2 * HEARTBEAT_SECONDS for node in standby)
        return bool(standby) and is_paced and is_heard and self._is_unfit(bundle, jobs)

    def _is_unfit(self, bundle: Bundle, jobs: list[Job]) -> bool:
        addressed = {entry.job_name for entry in bundle.spec.jobs if entry.routes or entry.address}
        active = [job for job in jobs if job.spec.role == active_role(bundle)]
        needed = {job.spec.entry for job in active if job.spec.requirements.essential or job.spec.entry in addressed}
        return bool(needed - {job.spec.entry for job in active if self._on_the_lan(job)})

    def _is_in_touch(self, name: str) -> bool:
        agent = self._world.find_node(name)
        return agent is not None and agent.up and agent.link.open

    def _volume_outage(self, volume: Volume) -> str:
        current = volume.status.current
        if current is None or not current.created:
            return ""
        agent = self._world.find_node(current.node)
        if agent is None or current.name not in agent.machine.volumes.by_name:
            return f"{current.node} does not have its data"
        if not self._is_in_touch(current.node) and not agent.machine.volumes.list_users(current.name):
            return f"nothing can use its data on {current.node}"
        return ""

    def _holders(self) -> set[str]:
        return {node.name for node in self._world.nodes if node.ranks.held} - self._world.lan.isolated

    def _address_outage(self, address: Address) -> str:
        is_used = any(self._uses(job, address) for job in self._services)
        return "no machine on the LAN holds it" if is_used and not self._holders() else ""

    def _proxies(self, proxy: str) -> list[Process]:
        """Return the ready proxies that a client reaches."""
        nodes = {node.name for node in self._world.nodes} - self._world.lan.isolated
        if any(edge.spec.address for edge in self._edges):
            nodes &= self._holders()
        jobs = (job for job in self._world.watcher.jobs.values() if job.spec.proxy == proxy)
        return [process for job in jobs for process in self._ready[job.uid] if process.facts.node in nodes]

    def _route_outage(self, route: Route) -> str:
        backends = [job for job in self._services if (job.owner, job.spec.entry) == (route.owner, route.spec.job)]
        if not backends:
            return ""
        if route.spec.takeover is not None:  # the former bundle serves the route until the new one can
            former = {place.job for place in route.spec.takeover.backends}
            backends += [job for job in self._services if job_display_name(job.name) in former]
        proxies = self._proxies(route.spec.proxy)
        if not proxies:
            return "a client reaches no ready proxy"
        listed = {endpoint for proxy in proxies for endpoint in ENDPOINT.findall(proxy.file(CONFIG) or "")}
        serving = {
            f"{self._world.node(process.facts.node).inventory.address}:{port.partition('/')[0]}"
            for job in backends
            for process in self._on_the_lan(job)
            for port in process.facts.ports
        }
        return "" if listed & serving else f"its proxies lead to {sorted(listed)}, and {sorted(serving)} are ready"


def _is_paced_since(node: SimAgent, since: float) -> bool:
    """Only frequent heartbeats from other nodes show that the server was listening when one node went silent."""
    for arrived_at, pace in reversed(node.arrivals):
        if not pace:
            return False
        if arrived_at <= since:
            break
    return bool(node.arrivals)
