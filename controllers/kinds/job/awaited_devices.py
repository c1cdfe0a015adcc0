"""Devices of machines that have not come yet.

A job gets its place by the devices that the machine type declares. It is started on those that the machine reports.
"""

from __future__ import annotations

from rmctl.controllers.kinds.job.decision import DecisionBuilder
from rmctl.controllers.kinds.job.instances import NotStarted
from rmctl.controllers.kinds.job.view import placement_request
from rmctl.placement.context import context_of
from rmctl.placement.filters import refusal
from rmctl.resources.conditions import condition
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.event import Event
from rmctl.resources.records.machine import are_planned


def wait(builder: DecisionBuilder, node: str, *, cite: Event | None = None) -> DecisionBuilder:
    """Wait until the machine reports its devices, which wakes the job."""
    machine = builder.view.node(node).machine or "its machine"
    ready = condition("Ready", False, "Provisioning", f"waits for {node}: {machine} is being started")
    return builder.report(ready, placed_on=node, cite=cite)


def have_been_reported(builder: DecisionBuilder, claim: Allocation) -> bool:
    """Whether the claim is on planned devices that its node has replaced with real ones."""
    node = builder.view.fleet.node(claim.node)
    if node is None or not are_planned(booking.device for booking in claim.devices):
        return False
    return node.board is None or not are_planned(node.board.ids)


def claim_real_ones(builder: DecisionBuilder) -> DecisionBuilder:
    """Place the job again once the machine has reported its devices: mostly there, elsewhere if they are too few."""
    claim = builder.wanted_claim
    if claim is None or not isinstance(builder.wanted_state, NotStarted) or not have_been_reported(builder, claim):
        return builder
    node, pool = builder.view.fleet.node(claim.node), builder.view.pool
    if node is None or pool is None:
        return builder
    policy = builder.view.provisioner(pool).policy
    tier = next((tier for tier in policy.tiers if tier.name == node.tier), None)
    with builder.view.fleet.without([claim.id]) as fleet:
        request = placement_request(builder.job, builder.status, builder.view, fleet, now=builder.now)
        came = fleet.node(claim.node)
        refused = refusal(request, came, context_of(request, fleet, tier)) if came is not None and tier else None
    problem = () if refused is None else (Event("JobUpdated", f"leaves {node.name}: it {refused.text}", "Warning"),)
    return builder.with_status(attempt=builder.status.next_attempt).adding(events=problem)
