"""The state that the steps of a node's reconcile pass along, and the decision that is built from it."""

from __future__ import annotations

from dataclasses import dataclass

from rmctl.controllers.kinds.node.launch import Launch
from rmctl.controllers.kinds.node.lifecycle import Liveness
from rmctl.controllers.kinds.node.view import NodeView
from rmctl.controllers.runtime.builder import Builder
from rmctl.controllers.runtime.decision import Decision
from rmctl.resources.conditions import Condition
from rmctl.resources.kinds.node import Node, NodeStatus
from rmctl.resources.values import changed

CONDITIONS = ("Ready", "Schedulable", "Unhealthy", "DevicesUnhealthy", "Interrupted", "ImagesPrefetched", "Retained")
"""In the order in which the status lists them."""
EMPTY, UNKNOWN = NodeStatus(), Liveness("prospective")


@dataclass(frozen=True, kw_only=True)
class DecisionBuilder(Builder[NodeStatus]):
    """Everything that one reconcile has concluded so far about a node."""

    node: Node
    view: NodeView
    status: NodeStatus = EMPTY
    """Starts empty. The previous status is `node.status`."""
    life: Liveness = UNKNOWN
    launch: Launch | None = None
    """Set until the agent of a launched instance connects."""
    conditions: tuple[Condition, ...] = ()

    def reporting(self, *conditions: Condition | None) -> DecisionBuilder:
        return changed(self, conditions=(*self.conditions, *filter(None, conditions)))

    def decision(self) -> Decision:
        """Validating the status rounds its instants to the precision with which they are stored."""
        conditions = sorted(self.conditions, key=lambda condition: CONDITIONS.index(condition.type))
        fields = vars(self.status) | {"observed_generation": self.node.generation, "conditions": conditions}
        return changed(super().decision(), status=NodeStatus.model_validate(fields))
