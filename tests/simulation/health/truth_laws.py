"""Green is true, and trouble is told: the verdict on each resource follows what the simulated machines are doing."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

from rmctl.controllers.fleet.status_index import StatusIndex, StatusSnapshot
from rmctl.resources.kinds.address import Address
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.edge import Edge
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.node_service import NodeService
from rmctl.resources.kinds.route import Route
from rmctl.resources.kinds.volume import Volume
from rmctl.store.cluster.servers import LEASE_SECONDS
from rmctl.store.notifications import ResourceDeleted, ResourceWritten
from tests.simulation.health.machine_view import AnyResource, MachineView
from tests.simulation.laws import Laws
from tests.simulation.model.agent import HEARTBEAT_SECONDS
from tests.simulation.promises import FalseGreen
from tests.simulation.watcher import MASS_FAILURE

if TYPE_CHECKING:
    from tests.simulation.world import World

JUDGED = (Job, Bundle, NodeService, Node, Volume, Route, Edge, Address)
REACTION_SECONDS = 1.0
"""Covers the link's latency, which is at most 0.3 s, and the reconciles from a node to the last of its dependents."""

CHECK_SECONDS = 2.0
BRAKE_RELEASE_SECONDS = 5.0


class Lie(NamedTuple):
    resource: AnyResource
    claim: str
    truth: str
    detection_seconds: float


class TruthLaws(Laws):
    """A lie is timed from the first check that sees it, and only while a server is able to notice it.

    A connected node reports every change, so only a node's silence takes time to detect.
    """

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._resources: dict[str, AnyResource] = {}
        self._index = StatusIndex()
        self._started: set[str] = set()
        """The UIDs of the jobs that have been ready, or have crashed. A start that was called off is the first."""
        self._since: dict[tuple[str, str], float] = {}
        self._servers: list[object] = []
        self._blind_until = 0.0
        self._losses_held_until = 0.0

    def notified(self, note: object) -> None:
        match note:
            case ResourceWritten(resource=resource) if isinstance(resource, JUDGED):
                self._resources[resource.uid] = resource
            case ResourceDeleted(resource=resource):
                self._resources.pop(resource.uid, None)
            case _:
                pass

    def check(self) -> None:
        world, now = self.world, self.world.scheduler.monotonic
        self._follow_servers(now)
        self._started |= {process.facts.uid for process in world.processes() if process.is_known_ready}
        self._started |= {
            process.facts.uid
            for node in world.nodes
            for process in node.machine.processes.values()
            if process.exit_acknowledged and process.facts.code and not process.stop_requested
        }
        if world.server is None:
            return
        with world.committed() as tx:
            verdicts = self._index.read(tx)
        machines = MachineView(world, self._resources.values())
        found = (*self._untold_outages(verdicts, machines), *self._false_roots(verdicts, machines))
        lies = {(lie.resource.uid, lie.claim): lie for lie in found}
        self._since = {key: self._since.get(key, now) for key in lies}
        for key, (resource, claim, truth, detection_seconds) in lies.items():
            excused_until = self._excused_until(resource)
            if (seconds := now - max(self._since[key], self._blind_until, excused_until)) > detection_seconds:
                entry = verdicts.by_uid[resource.uid]
                text = f"for {seconds:.0f} s, {resource.ref} {claim} ({entry.reason}: {entry.message}), but {truth}"
                world.fail(FalseGreen(text) if entry.health.status == "True" else text)

    def _excused_until(self, resource: AnyResource) -> float:
        if isinstance(resource, Volume):
            return max(self._losses_held_until, self._silence_began_at(resource.node or ""))
        return self._silence_began_at(resource.name) if isinstance(resource, Node) else 0.0

    def _silence_began_at(self, node: str) -> float:
        """The last heartbeat may have been delayed by the network, or sent during a return between two checks."""
        agent = self.world.find_node(node)
        if agent is None or (agent.up and agent.link.open) or not agent.arrivals:
            return 0.0
        arrived_at, _ = agent.arrivals[-1]
        return arrived_at

    def _follow_servers(self, now: float) -> None:
        """A stalled server sees nothing, and the nodes of a dead or hung one are its own until its lease expires.

        A server that wakes up counts a node's silence from then, since it could not hear anything before.
        No node is declared lost during a mass failure, and a server's start resets that timeout.
        """
        world = self.world
        if world.server is None:
            self._blind_until = max(self._blind_until, now)
            return
        self._blind_until = max(self._blind_until, world.stalled_until)
        if world.server.store.outage is not None:  # every response says that it is out of date
            self._blind_until = max(self._blind_until, now + CHECK_SECONDS)
        if world.cluster is not None:
            if any(server not in world.cluster.servers for server in self._servers):
                self._blind_until = max(self._blind_until, now + LEASE_SECONDS)
            self._servers = list(world.cluster.servers)
            for began, ends in world.cluster.hangs:
                self._blind_until = max(self._blind_until, ends if ends <= now else min(ends, began + LEASE_SECONDS))
        is_mass_failure = sum(node.connected_at is None or not node.link.open for node in world.nodes) >= MASS_FAILURE
        held_until = now + BRAKE_RELEASE_SECONDS if is_mass_failure else world.server.booted_at
        self._losses_held_until = max(self._losses_held_until, held_until)

    def _detection_seconds(self, resource: AnyResource) -> float:
        """A volume follows the loss of its node, which waits for the nodes that went silent within one heartbeat."""
        if isinstance(resource, Volume):
            return self.world.lost_seconds + HEARTBEAT_SECONDS + REACTION_SECONDS
        return self.world.silent_seconds + REACTION_SECONDS

    def _untold_outages(self, verdicts: StatusSnapshot, machines: MachineView) -> Iterator[Lie]:
        for resource in self._resources.values():
            if resource.deleting or not (outage := machines.outage(resource)):
                continue
            self.world.counts["checks of outages"] += 1
            health, seconds = verdicts.by_uid[resource.uid].health, self._detection_seconds(resource)
            if health.status == "True":
                yield Lie(resource, "is called healthy", outage, seconds)
                if isinstance(resource, Bundle) and resource.spec.failover and machines.is_due_to_fail_over(resource):
                    seconds = resource.spec.failover.after_seconds + REACTION_SECONDS
                    yield Lie(resource, "is called healthy without switching", outage, seconds)
            elif not self._is_told(resource, verdicts, machines):
                yield Lie(resource, "is not a problem", outage, seconds)
            elif health.nature == "changing" and (node := machines.absent_data_node(resource)):
                yield Lie(resource, "is said to be merely changing", f"its data is out of reach on {node}", seconds)

    def _is_told(self, resource: AnyResource, verdicts: StatusSnapshot, machines: MachineView) -> bool:
        """Only the wait for a first start is no problem. A job that is waiting again is reported through its owner."""
        down = machines.list_down_jobs(resource) if isinstance(resource, Bundle) else [resource]
        is_first_start = isinstance(resource, Job | Bundle) and self._started.isdisjoint(job.uid for job in down)
        if is_first_start and not any(map(machines.absent_node, down)):
            return True
        uids = (resource.uid, resource.owner) if isinstance(resource, Job) else (resource.uid,)
        return any(uid in verdicts.by_uid and verdicts.by_uid[uid].health.is_unready for uid in uids)

    def _false_roots(self, verdicts: StatusSnapshot, machines: MachineView) -> Iterator[Lie]:
        """A root is a node that a fault or an action has hit, or has a fault of its own, never a node's victim."""
        for root in (root for incident in verdicts.incidents(self.world.scheduler.now) for root in incident.roots):
            resource = self._resources.get(root.uid)
            if resource is None or resource.deleting:
                continue
            seconds = self._detection_seconds(resource)
            if isinstance(resource, Node):
                is_wasted = root.health.reason == "UnusedVolumes" and self._is_idle(resource)
                is_wasted |= root.health.reason == "UnusedGpus" and self._has_idle_gpus(resource)
                if machines.is_sound(resource) and not is_wasted:
                    yield Lie(resource, "is called a root cause", "its agent is connected", seconds)
            elif not root.health.stalled and (node := machines.absent_node(resource)):
                if root.health.reason == "NoFit" and self._lacks_capacity(resource, node):
                    continue
                yield Lie(resource, "is called a root cause", f"it depends on {node}, which is out of reach", seconds)

    def _is_idle(self, node: Node) -> bool:
        """An instance that is billed while it runs nothing has a fault of its own."""
        agent = self.world.find_node(node.name)
        processes = () if agent is None else agent.machine.processes.values()
        return not any(process.alive and not process.command.spec.node_service for process in processes)

    def _has_idle_gpus(self, node: Node) -> bool:
        """So has an instance whose GPUs are billed while none of its jobs uses one."""
        agent = self.world.find_node(node.name)
        if agent is None or not agent.inventory.devices:
            return False
        return not any(process.command.devices for process in agent.machine.alive())

    def _lacks_capacity(self, resource: AnyResource, node: str) -> bool:
        """A job has a fault of its own if, together with those that share its data, it would not fit on its node."""
        agent = self.world.find_node(node)
        if not isinstance(resource, Job) or agent is None:
            return False
        claims = (claim for claim in self.world.watcher.allocations.values() if claim.owner.kind == "job")
        used = sum(claim.capacity_milli for claim in claims if claim.node == node and claim.uid != resource.uid)
        waiting = (job for job in self.world.watcher.jobs.values() if job.status.phase == "pending")
        mates = (job for job in waiting if job.owner == resource.owner and job.spec.data_node == node)
        needed = {job.uid: job.spec.requirements.required_capacity for job in (resource, *mates)}
        return used + round(sum(needed.values()) * 1000) > agent.inventory.capacity_milli
