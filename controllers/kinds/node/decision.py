"""The state that the steps of a node's reconcile pass along, and the decision that is built from it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from rmctl.controllers.kinds.node.launch import Launch
from rmctl.controllers.kinds.node.lifecycle import Liveness
from rmctl.controllers.kinds.node.view import NodeView
from rmctl.controllers.runtime.decision import Change, Decision
from rmctl.resources.conditions import Condition
from rmctl.resources.kinds.node import Node, NodeStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Effect
from rmctl.resources.records.event import Event
from rmctl.resources.values import changed

CONDITIONS = ("Ready", "Schedulable", "Unhealthy", "DevicesUnhealthy", "Interrupted", "ImagesPrefetched", "Retained")
"""In the order in which the status lists them."""
EMPTY, UNKNOWN = NodeStatus(), Liveness("prospective")


@dataclass(frozen=True)
class DecisionBuilder:
    """Everything that one reconcile has concluded so far about a node. Each step returns a changed copy."""

    node: Node
    view: NodeView
    now: float
    status: NodeStatus = EMPTY
    """Starts empty. The previous status is `node.status`."""
    life: Liveness = UNKNOWN
    launch: Launch | None = None
    """Set until the agent of a launched instance connects."""
    conditions: tuple[Condition, ...] = ()
    changes: tuple[Change, ...] = ()
    guards: tuple[Change, ...] = ()
    effects: tuple[Effect, ...] = ()
    cancel: tuple[str, ...] = ()
    events: tuple[Event, ...] = ()
    wake: tuple[Ref, ...] = ()
    finalizers: tuple[str, ...] | None = None
    remove: bool = False
    check_times: tuple[float | None, ...] = ()

    def with_status(self, **fields: Any) -> DecisionBuilder:
        return changed(self, status=self.status.model_copy(update=fields))

    def reporting(self, *conditions: Condition | None) -> DecisionBuilder:
        return changed(self, conditions=(*self.conditions, *filter(None, conditions)))

    def requeue_at(self, *times: float | None) -> DecisionBuilder:
        """Reconcile again no later than the earliest of these times, in unix seconds."""
        return changed(self, check_times=self.check_times + times)

    def adding(
        self,
        *,
        changes: Iterable[Change] = (),
        effects: Iterable[Effect] = (),
        cancel: Iterable[str] = (),
        events: Iterable[Event] = (),
    ) -> DecisionBuilder:
        return changed(
            self,
            changes=(*self.changes, *changes),
            effects=(*self.effects, *effects),
            cancel=(*self.cancel, *cancel),
            events=(*self.events, *events),
        )

    def decision(self) -> Decision:
        """Validating the status rounds its instants to the precision with which they are stored."""
        conditions = sorted(self.conditions, key=lambda condition: CONDITIONS.index(condition.type))
        fields = vars(self.status) | {"observed_generation": self.node.generation, "conditions": conditions}
        return Decision(
            NodeStatus.model_validate(fields),
            changes=self.changes,
            guards=self.guards,
            effects=self.effects,
            cancel=self.cancel,
            events=self.events,
            wake=self.wake,
            finalizers=self.finalizers,
            remove=self.remove,
            requeue_after=min((max(at - self.now, 0.0) for at in self.check_times if at is not None), default=None),
        )
