"""Reports maintenance that has lasted beyond its expected end."""

from __future__ import annotations

from dataclasses import replace

from rmctl.controllers.kinds.drain.view import DrainView
from rmctl.controllers.runtime.decision import Decision
from rmctl.resources.commands import quoted
from rmctl.resources.conditions import condition
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.drain import Drain, DrainStatus
from rmctl.resources.model import updated


def report(drain: Drain, view: DrainView, decision: Decision, now: float) -> Decision:
    """Enqueue the node as well, whose later bookings move once it no longer has an end of maintenance."""
    end, status = drain.spec.end_at, decision.status
    if end is None or view.node is None or not isinstance(status, DrainStatus):
        return decision
    if view.node.status.drain_until != drain.expected_end(now, is_cordoned=view.cordoned):
        decision = replace(decision, enqueue=(*decision.enqueue, view.node.ref))
    if not view.cordoned:
        return decision
    if now < end:
        return decision.requeued_within(end - now)
    if status.phase in ("partial", "failed"):  # these are problems already, and say what is in the way
        return decision
    node = drain.spec.node
    remedy = f"run {quoted('uncordon', node)}, or {quoted('drain', node, '--until', 'now+1hour')} to set a later end"
    message = f"{node} is still cordoned, although its maintenance was to end at {rfc3339(end)}: {remedy}"
    conditions = [condition("Ready", False, "Overrun", message)]
    if status.phase == "done":
        conditions.append(condition("Stalled", True, "Overrun", message))
    return replace(decision, status=updated(status, conditions=tuple(conditions)))
