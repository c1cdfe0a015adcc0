"""Whether the provider of a node has announced that it takes the machine away."""

from __future__ import annotations

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.resources.conditions import Condition, condition, find
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.interruption import INTERRUPTION_LABEL, Interruption
from rmctl.resources.kinds.node import Node
from rmctl.resources.names import Ref

INTERRUPTED = "Interrupted"
REASONS = {"spot-interruption": "SpotInterruption", "rebalance": "Rebalance"}


def find_interruption(node: Node, reader: FleetReader) -> Interruption | None:
    """Only looked for if the node shows signs of one."""
    shown = find(node.status.conditions, INTERRUPTED)
    if INTERRUPTION_LABEL not in node.labels and (shown is None or shown.status != "True"):
        return None
    found = reader.find(Ref("interruption", node.name))
    return found if isinstance(found, Interruption) else None


def interrupted_condition(node: Node, notice: Interruption | None) -> Condition | None:
    """None if the node never had an interruption."""
    if notice is not None and notice.in_force:
        when = "soon" if notice.spec.deadline is None else f"at {rfc3339(notice.spec.deadline)}"
        verb = "is to be" if notice.spec.kind == "spot-interruption" else "may be"
        return condition(INTERRUPTED, True, REASONS[notice.spec.kind], f"{verb} taken away by its provider {when}")
    shown = find(node.status.conditions, INTERRUPTED)
    if shown is None or shown.status == "False":
        return shown
    if notice is not None and notice.status.outcome == "lapsed":
        return condition(INTERRUPTED, False, "Lapsed", "was not taken away by its provider")
    return condition(INTERRUPTED, False, "Withdrawn", "is not to be taken away any more")
