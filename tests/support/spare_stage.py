"""Runs the spare pool controller against in-memory nodes, and applies its decisions."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

from rmctl.controllers.cloud.supply import Supply
from rmctl.controllers.kinds.spare_pool.controller import SparePoolController, SparePoolView
from rmctl.controllers.kinds.spare_pool.spares import ObservedSpare
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.scheduling.provisioner import Provisioner
from rmctl.controllers.scheduling.settings import Scheduling
from rmctl.resources import conditions
from rmctl.resources.kinds.node import Node, NodeSpec, NodeStatus, SpareStatus
from rmctl.resources.kinds.pool import Pool, PoolSpec, PoolStatus
from rmctl.resources.kinds.spare_pool import SparePool, SparePoolSpec, SparePoolStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.machine import LaunchBackoff
from tests.support.decisions import drains_of, machines_of, spares_of

NOW = 1_000_000.0
SHAPE = {"instanceType": "m5.large", "totalCapacity": 2, "totalCores": 2, "memoryMiB": 8192, "pricePerHour": 0.1}
TIER = {
    "name": "spot",
    "kind": "aws",
    "scaleOut": "elastic",
    "machine": {"image": "ami-1"},
    "region": "eu-central-1",
    "candidateInstanceTypes": [SHAPE],
}


@dataclass
class SpareStage:
    """`run` reconciles once and applies the decision: launched nodes are added, and drained nodes are cordoned."""

    spec: dict[str, Any] = field(default_factory=dict)
    tier: dict[str, Any] | None = field(default_factory=dict)
    """Extra fields for the elastic tier, or None for a pool without an elastic tier."""
    limits: dict[str, Any] = field(default_factory=dict)
    images: frozenset[str] = frozenset()
    """The images of the templates in `warmFor`."""
    now: float = NOW
    status: SparePoolStatus = field(default_factory=SparePoolStatus)
    nodes: dict[str, Node] = field(default_factory=dict)
    closed: dict[str, set[str]] = field(default_factory=dict)
    claimed: set[str] = field(default_factory=set)
    clouds: frozenset[str] = frozenset({"aws"})
    launch_backoffs: list[LaunchBackoff] = field(default_factory=list)
    deleted: bool = False
    generation: int = 1

    @property
    def resource(self) -> SparePool:
        shape = {"instanceType": "m5.large", "region": "eu-central-1"}
        document = {"pool": "cloud", "targetCount": 2, "shape": shape, **self.spec}
        spec = SparePoolSpec.model_validate(document)
        deletion = self.now if self.deleted else None
        ref = Ref("spare-pool", "cloud")
        return SparePool(ref, "s", self.generation, 1, spec, self.status, document, deletion_timestamp=deletion)

    def run(self) -> Decision:
        view = SparePoolView(
            spares=[
                ObservedSpare(node, node.name in self.claimed, frozenset(self.closed.get(node.name, ())))
                for node in self.nodes.values()
                if node.spec.spare is not None
            ],
            images=self.images,
            provisioner=Provisioner(
                self._pool(), Scheduling(clouds=self.clouds), Supply({}, self.launch_backoffs, 0.1 * len(self.machines))
            ),
            node_tiers=["spot"] * len(self.machines),
        )
        resource = self.resource
        decision = SparePoolController().decide(resource, view, Facts(now=self.now))
        assert isinstance(decision.status, SparePoolStatus)
        merged = conditions.merge(
            self.status.conditions, decision.status.conditions, generation=resource.generation, now=self.now
        )
        self.status = decision.status.model_copy(update={"conditions": merged})
        for machine in machines_of(decision):
            self.add(machine.node, **machine.spec)
        for change in spares_of(decision):
            node = self.nodes[change.node]
            tag = None if change.fields is None else {**node.document["spare"], **change.fields}
            document = {**node.document, "spare": tag}
            self.nodes[change.node] = replace(node, document=document, spec=NodeSpec.model_validate(document))
        for drain in drains_of(decision):
            self.closed.setdefault(drain.node, set()).add("draining")
        return decision

    @property
    def machines(self) -> list[str]:
        return [node.name for node in self.nodes.values() if node.spec.provider != "agent"]

    def add(self, name: str, **document: Any) -> None:
        """Add a newly created node."""
        phase = "prospective" if document.get("provider", "agent") != "agent" else "running"
        spec = NodeSpec.model_validate(document)
        ref = Ref("node", name)
        self.nodes[name] = Node(ref, name, 1, 1, spec, NodeStatus(phase=phase), document, created_at=self.now)

    def boot(self, name: str, *images: str) -> None:
        self.change(name, phase="running", images=images, idle_since=self.now)

    def boot_all(self) -> None:
        for node in self.nodes.values():
            if node.status.phase == "prospective":
                self.boot(node.name)

    def take(self, name: str) -> None:
        """Bind a job to the node."""
        self.claimed.add(name)
        self.change(name, spare=SpareStatus(consumed=True))

    def remove(self, name: str) -> None:
        del self.nodes[name]
        self.closed.pop(name, None)
        self.claimed.discard(name)

    def change(self, name: str, **status: Any) -> None:
        node = self.nodes[name]
        self.nodes[name] = replace(node, status=node.status.model_copy(update=status))

    def condition_tuple(self, type_: str = "Ready") -> tuple[str, str, str] | None:
        """A condition's status, reason and message."""
        match = conditions.find(self.status.conditions, type_)
        return None if match is None else (match.status, match.reason, match.message)

    def _pool(self) -> Pool:
        fixed = {"name": "own", "kind": "local-servers", "scaleOut": "fixed"}
        tiers = [fixed] if self.tier is None else [fixed, {**TIER, **self.tier}]
        spec = PoolSpec.model_validate({"tiers": tiers, "limits": self.limits})
        return Pool(Ref("pool", "cloud"), "p", 1, 1, spec, PoolStatus())
