"""Determines whether a node is schedulable, and if not, why."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from rmctl.controllers.fleet.changes import Block, Unblock
from rmctl.controllers.kinds.node.machine import is_managed
from rmctl.controllers.kinds.node.phases import Liveness
from rmctl.resources import conditions
from rmctl.resources.commands import quoted
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.node import Amount, Node, NoSchedule
from rmctl.resources.records.agent_report import NodeFacts
from rmctl.resources.records.allocation import DRAINING, OLD_AGENT, STOPPING

Reason = tuple[str, str]
"""A reason, as the placer reports it, and its source. The source is empty if this controller set the reason."""
DRAINED: Final = "Drained"
MANAGED_REASONS = ("unreachable", "terminating", "unhealthy", "not ready", "dedicated", STOPPING, OLD_AGENT)
"""Reasons whose rows this controller manages. A cordon's row is written together with the spec instead."""


def unschedulable_reasons(
    node: Node,
    facts: NodeFacts | None,
    liveness: Liveness,
    *,
    unhealthy: bool = False,
    terminating: bool = False,
    late: bool = False,
    has_leftovers: bool = False,
) -> tuple[Reason, ...]:
    """Return the reasons that derive from the node itself, in a fixed order.

    An instance accepts jobs as soon as it is launched, unless `late` indicates that its launch is overdue or failed.
    """
    reasons: list[Reason] = []
    if liveness.is_unresponsive or late:
        reasons.append(("unreachable", ""))
    if facts is None and not is_managed(node):
        reasons.append(("no inventory", ""))
    if terminating:
        reasons.append(("terminating", ""))
    if unhealthy:
        reasons.append(("unhealthy", ""))
    if facts is not None and facts.inventory.problem:
        reasons.append(("not ready", ""))
    if facts is not None and facts.inventory.is_too_old:
        reasons.append((OLD_AGENT, ""))
    if has_leftovers:
        reasons.append((STOPPING, ""))
    if node.spec.cordoned:
        reasons.append(("cordoned", "spec"))
    reasons += [(f"dedicated={taint.value}", "") for taint in node.spec.taints]
    return tuple(reasons)


def block_changes(wanted: tuple[Reason, ...], current: Sequence[NoSchedule], node: str) -> tuple[Block | Unblock, ...]:
    """Return the changes that make the stored rows match `wanted`."""
    own = {(row.reason, row.by) for row in current if _is_managed(row.reason) and not row.by}
    desired = [(reason, by) for reason, by in wanted if _is_managed(reason)]
    new = tuple(Block(node, reason, by) for reason, by in desired if (reason, by) not in own)
    old = tuple(Unblock(node, reason, by) for reason, by in sorted(own - set(desired)))
    return new + old


def no_schedule_rows(
    node: Node, wanted: tuple[Reason, ...], current: Sequence[NoSchedule], now: float
) -> tuple[NoSchedule, ...]:
    """Return the rows for the status: the node's own first, then those set by other controllers."""
    since = {(row.reason, row.by): row.since for row in (*current, *node.status.no_schedule)}
    own = tuple(NoSchedule(reason=r, by=by, since=since.get((r, by), now)) for r, by in wanted)
    others = [row for row in current if not _is_own(row)]
    return (*own, *sorted(others, key=lambda row: (row.reason, row.by)))


def schedulable_condition(
    node: Node, rows: Sequence[NoSchedule], capacity: Mapping[str, Amount], drain: Drain | None = None
) -> Condition:
    """Return the Schedulable condition. A drain determines the reason; otherwise the first row does.

    A node without rows is still unschedulable if it is overcommitted.
    """
    if not rows:
        overcommitted = [f"{a.reserved:g} of {a.cap:g} {name}" for name, a in capacity.items() if a.reserved > a.cap]
        if overcommitted:
            return condition(
                "Schedulable",
                False,
                "Overclaimed",
                f"has less capacity than its jobs claim: {', '.join(overcommitted)}",
            )
        return condition("Schedulable", True, "Open", "is accepting new jobs")
    first = next((row for row in rows if row.reason == DRAINING), rows[0])
    reason, by = first.reason, first.by
    remedy = f"Run {quoted('uncordon', node.name)} to allow new jobs"
    if node.status.terminate is not None or node.deleting:  # it cannot be uncordoned
        remedy = "It is being deleted" if node.status.terminate is None else "Its machine is being terminated"
    match reason.partition("="):
        case ("cordoned", _, _) if by != "spec":
            return condition("Schedulable", False, "Cordoned", f"is cordoned by {by}")
        case ("cordoned", _, _):
            why = f": {node.spec.cordon_reason}" if node.spec.cordon_reason else ""
            return condition("Schedulable", False, "Cordoned", f"is cordoned{why}. {remedy}")
        case (reason, _, _) if reason == DRAINING:
            if drain is not None and drain.status.phase == "done" and not drain.is_active:
                return condition("Schedulable", False, DRAINED, f"was drained by {by}, and stays cordoned. {remedy}")
            return condition("Schedulable", False, "Draining", f"is cordoned by {by}. {remedy}")
        case ("dedicated", _, tenant):
            return condition("Schedulable", False, "Dedicated", f"is dedicated to {tenant}")
        case ("terminating", _, _):
            return condition("Schedulable", False, "Terminating", "its machine is being terminated")
        case ("unhealthy", _, _):
            return condition("Schedulable", False, "Unhealthy", "is unhealthy and is not accepting new jobs")
        case ("not ready", _, _):
            return condition(
                "Schedulable", False, "AgentFailed", "is not accepting new jobs: its agent cannot start any"
            )
        case (reason, _, _) if reason == OLD_AGENT:
            return condition("Schedulable", False, "AgentTooOld", "is not accepting new jobs: its agent is too old")
        case ("no inventory", _, _):
            return condition("Schedulable", False, "NoInventory", "has not reported its capacity yet")
        case ("unreachable", _, _):
            return condition("Schedulable", False, "Unreachable", "is unreachable: its agent is not sending heartbeats")
        case _:
            return condition(
                "Schedulable", False, "Closed", f"is not accepting new jobs: {reason}" + (f" ({by})" if by else "")
            )


def is_drained(node: Node) -> bool:
    """Return True if the node is still cordoned by a drain that is done."""
    schedulable = conditions.find(node.status.conditions, "Schedulable")
    return schedulable is not None and schedulable.reason == DRAINED


def _is_own(row: NoSchedule) -> bool:
    """Return True if the row was set by this controller or by the node's spec."""
    return row.by == "spec" or (_is_managed(row.reason) and not row.by)


def _is_managed(reason: str) -> bool:
    return reason.partition("=")[0] in MANAGED_REASONS
