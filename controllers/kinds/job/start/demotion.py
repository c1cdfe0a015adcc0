"""Implements `onDemotion: restart`, which closes a job's connections when its replica becomes the standby."""

from __future__ import annotations

from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import Running
from rmctl.controllers.kinds.job.gate import gate
from rmctl.controllers.workloads.disruption.policy import Request
from rmctl.resources.records.event import Event


def restart(builder: DecisionBuilder) -> DecisionBuilder:
    """Restart an instance that has been active, unless an update or a move is about to. This is not a failure."""
    spec = builder.job.spec
    status = builder.status
    if spec.on_demotion != "restart" or not isinstance(builder.wanted_state, Running):
        return builder
    if not spec.is_standby:
        return builder.with_status(active_instance=builder.wanted)
    is_moving = builder.active_move is not None and builder.active_move.target is not None
    if status.active_instance != builder.wanted or builder.is_about_to_update or is_moving:
        return builder
    event = Event("JobUpdated", "is restarting because its replica has become the standby")
    return gate.end_instance(builder, Request("demotion"), event=event, **gate.in_place(builder)).builder


def wait_for_address(builder: DecisionBuilder, node: str, cite: Event | None) -> DecisionBuilder | None:
    """Hold back the start while a client would reconnect to this node rather than to the active replica."""
    address = builder.view.address
    if address is None or not builder.job.spec.is_demoted:
        return None
    if node not in address.status.holders or set(address.status.listed) <= {node}:
        return None
    message = f"is assigned to {node} and is waiting for {address.ref} to leave it"
    return builder.holding("Address", message, address.ref, node=node, cite=cite)
