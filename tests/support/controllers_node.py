"""Runs the node controller against one node, without a store."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

from rmctl.controllers.fleet.changes import Block
from rmctl.controllers.fleet.node_loss import Silence
from rmctl.controllers.kinds.node.controller import NodeController
from rmctl.controllers.kinds.node.health import HealthReport
from rmctl.controllers.kinds.node.view import ObservedNode
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.resources import conditions
from rmctl.resources.devices import Device
from rmctl.resources.kinds.interruption import Interruption
from rmctl.resources.kinds.node import Node, NodeSpec, NodeStatus, NoSchedule
from rmctl.resources.kinds.pool import Pool, PoolSpec, PoolStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Inventory, NodeFacts
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.effect import EffectRecord
from tests.support.builders import a_pool
from tests.support.decisions import blocks_of, capacities_of

NOW = 1_000_000.0
JOB = Ref("job", "ch.primary.web", "default")


def a_node(**spec: Any) -> Node:
    document = {"pool": "local", **spec}
    return Node(Ref("node", "node-a"), "n", 1, 1, NodeSpec.model_validate(document), NodeStatus(), document)


def facts(last_heartbeat: float = NOW, *, connected: bool = True, **inventory: Any) -> NodeFacts:
    fields = {"capacity_milli": 4000, "cores": 4, "memory_mib": 8192, "address": "10.0.0.1", "zone": "z", **inventory}
    return NodeFacts("node-a", "boot-1", Inventory(**fields), last_heartbeat, connected=connected)


def an_allocation(milli: int = 1500) -> Allocation:
    return Allocation("u.1.1", "u", JOB, "u.1.1", "local", "node-a", milli, 1, 100, ("8101/tcp",))


@dataclass
class NodeStage:
    """One node and its controller's inputs. `run` reconciles once and applies the decision."""

    node: Node = field(default_factory=a_node)
    facts: NodeFacts | None = field(default_factory=facts)
    allocations: list[Allocation] = field(default_factory=list)
    others: Silence = field(default_factory=lambda: Silence(10, ()))
    pool: dict[str, Any] = field(default_factory=dict)
    now: float = NOW
    started: float = 0.0
    rows: list[NoSchedule] = field(default_factory=list)
    health: HealthReport = field(default_factory=HealthReport)
    single_use: tuple[str, ...] = ()
    interruption: Interruption | None = None
    devices: tuple[Device, ...] = ()
    """The devices that the placer sees after the last reconcile."""
    provider_id: str | None = None
    """The cloud instance id, once the provider has launched the instance."""
    images: tuple[str, ...] = ()
    """The images of the templates in `warmFor`."""
    effects: dict[str, EffectRecord] = field(default_factory=dict)

    def __post_init__(self) -> None:
        status = self.node.status.model_copy(update={"provider_id": self.provider_id})
        self.node = replace(self.node, status=status)

    def run(self) -> Decision:
        spec = PoolSpec.model_validate(a_pool(**self.pool))
        view = ObservedNode(
            facts=self.facts,
            allocations=self.allocations,
            pool=Pool(Ref("pool", "local"), "p", 1, 1, spec, PoolStatus()),
            silence=self.others,
            server_started_at=self.started,
            blocks=tuple(self.rows),
            health=self.health,
            single_use=self.single_use,
            devices=self.devices,
            interruption=self.interruption,
            images=self.images,
            effects=self.effects,
        )
        decision = NodeController().decide(self.node, view, Facts(now=self.now))
        for change in blocks_of(decision):
            if isinstance(change, Block):
                self.rows.append(NoSchedule(reason=change.reason, by=change.cause, since=self.now))
            else:
                self.rows = [row for row in self.rows if (row.reason, row.by) != (change.reason, change.cause)]
        self.devices = next((capacity.devices for capacity in capacities_of(decision)), ())
        status = decision.status
        assert isinstance(status, NodeStatus)
        self.node = replace(self.node, status=status)
        return decision

    def at(self, seconds: float) -> Decision:
        """Reconcile at `seconds` after the first heartbeat."""
        self.now = NOW + seconds
        return self.run()

    def condition_tuple(self, type_: str = "Ready") -> tuple[str, str, str] | None:
        match = conditions.find(self.node.status.conditions, type_)
        return None if match is None else (match.status, match.reason, match.message)
