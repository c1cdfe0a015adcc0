"""Jobs that leave a drained node without a move: stopped ones, and those that are left when a forced drain is over."""

from __future__ import annotations

from rmctl.controllers.kinds.job import ends, instances
from rmctl.controllers.kinds.job.decision import DecisionBuilder, is_drained
from rmctl.controllers.kinds.job.instances import ENDED
from rmctl.controllers.kinds.job.stopping import States
from rmctl.resources.records.event import Event

KILL_SECONDS = 5.0
"""How long jobs may still take to stop after the end of a forced drain."""


def leave_drained_node(builder: DecisionBuilder, states: States) -> DecisionBuilder:
    """Give up the wanted instance, which is then stopped. No restart is counted, and the next one starts elsewhere.

    A node service stays, and ends with its machine.
    """
    wanted = instances.wanted(builder.job.uid, builder.status)
    claim = next((claim for claim in builder.view.allocations if claim.instance == wanted), None)
    if claim is None or claim.service or builder.job.deleting or isinstance(states[wanted], ENDED):
        return builder
    if claim.node in builder.view.ending:
        return ends.evict(builder, claim.node)
    if builder.job.spec.active or not is_drained(builder, claim.node):
        return builder
    event = Event("JobUpdated", f"is stopped, and leaves {claim.node}, which is being drained")
    return builder.with_status(attempt=builder.status.next_attempt).adding(events=(event,))


def killed_instances(builder: DecisionBuilder) -> frozenset[str]:
    """The instances that have not stopped in time after the end of a forced drain."""
    late = {node for node, ended in builder.view.ending.items() if builder.now >= ended + KILL_SECONDS}
    left = (claim for claim in builder.view.allocations if claim.node in late and not claim.service)
    return frozenset(claim.instance for claim in left)
