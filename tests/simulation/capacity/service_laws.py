"""Invariants of node services: each selected node has one job, and other jobs do not take its capacity."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from rmctl.controllers.workloads.expansion.service_jobs import is_present, selects
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.node_service import PROJECT, NodeService, job_name_on
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.resource import ManagedResource
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.simulation.model.machine import always_exits
from tests.support.ledger_totals import node_capacity

if TYPE_CHECKING:
    from tests.simulation.world import World


class ServiceLaws:
    """The watcher reports every write, in order."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._services: dict[str, NodeService] = {}
        self._nodes: dict[str, Node] = {}

    @property
    def current(self) -> list[NodeService]:
        return list(self._services.values())

    def written(self, resource: ManagedResource[Any, Any]) -> None:
        match resource:
            case NodeService():
                self._services[resource.name] = resource
            case Node():
                self._nodes[resource.name] = resource
            case _:
                pass

    def deleted(self, resource: ManagedResource[Any, Any]) -> None:
        self._services.pop(resource.name, None)

    def reserved(self, allocation: Allocation) -> None:
        """A service stays on its node, and no other job takes capacity there that a service still needs."""
        claims = [claim for claim in self._world.watcher.allocations.values() if claim.node == allocation.node]
        if allocation.service:
            self._world.counts["services"] += 1
            if not allocation.owner.name.endswith(f".{allocation.node}"):
                self._world.fail(f"{allocation.id} of {allocation.owner} is placed on {allocation.node}")
            return
        node = self._nodes.get(allocation.node)
        uids = {claim.uid for claim in claims}  # a reservation's amount includes the jobs inside it
        used = sum(claim.capacity_milli for claim in claims if claim.inside not in uids)
        with self._world.committed() as tx:
            free = node_capacity(tx, allocation.node)["vcpu"][1] - used
        owners = {claim.owner.name for claim in claims}
        for service in self._services.values():
            needs = service.status.needs
            if node is None or needs is None or service.deleting or not selects(service.spec, node, None):
                continue
            if job_name_on(service.name, node.name) not in owners and free < needs.capacity_milli:
                self._world.fail(f"{allocation.owner} takes capacity on {node.name} that {service.ref} needs")

    def leftovers(self, tx: Tx) -> Iterator[str]:
        """Each selected node has the service's job, and it is running unless other jobs claimed the capacity first."""
        for service in resources.list_all(tx, "node-service"):
            wanted = set()
            for node in resources.list_all(tx, "node"):
                if isinstance(node, Node) and is_present(node.status) and selects(service.spec, node, None):
                    wanted.add(job_name_on(service.name, node.name))
                    yield from _job_on(tx, service, node)
            extra = {job.name for job in resources.children(tx, service.uid)} - wanted
            if extra:
                yield f"{service.ref} has jobs on unselected nodes: {sorted(extra)}"


def _job_on(tx: Tx, service: NodeService, node: Node) -> Iterator[str]:
    job = resources.find(tx, Ref("job", job_name_on(service.name, node.name), PROJECT))
    if not isinstance(job, Job):
        yield f"{service.ref} has no job on {node.name}"
    elif job.status.phase != "running" and job.spec.active and not always_exits(job.spec):
        needed = round(job.spec.requirements.required_capacity * 1000)
        _, allocatable, claimed = node_capacity(tx, node.name)["vcpu"]
        if allocatable - claimed >= needed:
            yield f"{job.ref} is {job.status.phase}, but {node.name} has {allocatable - claimed} of {needed} free"
