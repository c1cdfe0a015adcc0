"""Whether a node takes new jobs, and the reasons if not."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from rmctl.controllers.fleet.changes import Block, Unblock
from rmctl.controllers.kinds.node.lifecycle import Liveness
from rmctl.controllers.kinds.node.machine import is_ordered
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.kinds.node import Amount, Node, NoSchedule
from rmctl.resources.records.agent_report import NodeFacts
from rmctl.resources.records.allocation import DRAINING

Reason = tuple[str, str]
"""The reason in the words of the placer, and who set it: empty for this controller."""
WRITTEN = ("unreachable", "terminating", "unhealthy", "not ready", "dedicated")
"""Reasons whose rows this controller adds and removes. The row of a cordon is written together with the spec."""


def unschedulable_reasons(
    node: Node,
    facts: NodeFacts | None,
    life: Liveness,
    *,
    unhealthy: bool = False,
    terminating: bool = False,
    late: bool = False,
) -> tuple[Reason, ...]:
    """The reasons that follow from the node itself, in a fixed order.

    A machine takes jobs from when it is ordered, but not while it is `late`.
    """
    found: list[Reason] = []
    if life.phase in ("silent", "lost") or late:
        found.append(("unreachable", ""))
    if facts is None and not is_ordered(node):
        found.append(("no inventory", ""))
    if terminating:
        found.append(("terminating", ""))
    if unhealthy:
        found.append(("unhealthy", ""))
    if facts is not None and facts.inventory.problem:
        found.append(("not ready", ""))
    if node.spec.cordoned:
        found.append(("cordoned", "spec"))
    found += [(f"dedicated={taint.value}", "") for taint in node.spec.taints]
    return tuple(found)


def block_changes(wanted: tuple[Reason, ...], present: Sequence[NoSchedule], node: str) -> tuple[Block | Unblock, ...]:
    """The rows to add and to remove so that they match `wanted`."""
    own = {(row.reason, row.by) for row in present if _is_written(row.reason) and not row.by}
    mine = [(reason, by) for reason, by in wanted if _is_written(reason)]
    new = tuple(Block(node, reason, by) for reason, by in mine if (reason, by) not in own)
    old = tuple(Unblock(node, reason, by) for reason, by in sorted(own - set(mine)))
    return new + old


def no_schedule_rows(
    node: Node, wanted: tuple[Reason, ...], present: Sequence[NoSchedule], now: float
) -> tuple[NoSchedule, ...]:
    """The rows for the status: the node's own first, then those that others set."""
    since = {(row.reason, row.by): row.since for row in (*present, *node.status.no_schedule)}
    mine = tuple(NoSchedule(reason=r, by=by, since=since.get((r, by), now)) for r, by in wanted)
    others = [row for row in present if not _is_own(row)]
    return (*mine, *sorted(others, key=lambda row: (row.reason, row.by)))


def schedulable_condition(node: Node, rows: Sequence[NoSchedule], capacity: Mapping[str, Amount]) -> Condition:
    """A drain or else the first row gives the reason.

    Without rows a node is still closed if it has less than is claimed.
    """
    if not rows:
        over = [f"{a.reserved:g} of {a.cap:g} {name}" for name, a in capacity.items() if a.reserved > a.cap]
        if over:
            return condition(
                "Schedulable", False, "Overclaimed", f"has less capacity than its jobs claim: {', '.join(over)}"
            )
        return condition("Schedulable", True, "Open", "takes new jobs")
    first = next((row for row in rows if row.reason == DRAINING), rows[0])
    reason, by = first.reason, first.by
    match reason.partition("="):
        case ("cordoned", _, _) if by != "spec":
            return condition("Schedulable", False, "Cordoned", f"is cordoned by {by}")
        case ("cordoned", _, _):
            why = f": {node.spec.cordon_reason}" if node.spec.cordon_reason else ""
            return condition(
                "Schedulable", False, "Cordoned", f"is cordoned{why}. `rmctl uncordon {node.name}` allows new jobs"
            )
        case (reason, _, _) if reason == DRAINING:
            opens = f"`rmctl uncordon {node.name}` ends that"
            return condition("Schedulable", False, "Draining", f"takes no new jobs because of {by}. {opens}")
        case ("dedicated", _, tenant):
            return condition("Schedulable", False, "Dedicated", f"takes only jobs of {tenant}")
        case ("terminating", _, _):
            return condition("Schedulable", False, "Terminating", "its machine is being terminated")
        case ("unhealthy", _, _):
            return condition("Schedulable", False, "Unhealthy", "is unhealthy, and takes no new jobs for now")
        case ("not ready", _, _):
            return condition("Schedulable", False, "AgentFailed", "takes no new jobs: its agent cannot start any")
        case ("no inventory", _, _):
            return condition("Schedulable", False, "NoInventory", "has not reported its capacity yet")
        case ("unreachable", _, _):
            return condition("Schedulable", False, "Unreachable", "is unreachable: its agent sends no heartbeats")
        case _:
            return condition(
                "Schedulable", False, "Closed", f"takes no new jobs: {reason}" + (f" ({by})" if by else "")
            )


def _is_own(row: NoSchedule) -> bool:
    """Whether this controller set the row, or the spec of the node did."""
    return row.by == "spec" or (_is_written(row.reason) and not row.by)


def _is_written(reason: str) -> bool:
    return reason.partition("=")[0] in WRITTEN
