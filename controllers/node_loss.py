"""The rules by which a silent node, and the instances on it, count as lost."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass

from rmctl.resources.kinds.interruption import INTERRUPTION_LABEL
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Brake
from rmctl.resources.records.effect import EffectRecord

RECENT_SECONDS = 600.0
"""A lost node counts towards a mass failure for this long after it was declared lost."""


@dataclass(frozen=True)
class Silence:
    """The nodes of a pool that share a problem, among all of its nodes."""

    nodes: int
    names: tuple[str, ...]
    problem: str = "silent"

    def exceeds(self, brake: Brake) -> bool:
        """Whether so many nodes have the problem that they must not be replaced: its cause is probably elsewhere."""
        return len(self.names) >= brake.min_nodes and len(self.names) > brake.lost_fraction * self.nodes

    def describe(self, pool: str) -> str:
        return f"{len(self.names)} of {self.nodes} nodes of pool {pool} are {self.problem}"


def mass_failure(nodes: Iterable[Node], now: float) -> Silence:
    """Nodes that are silent, or were lost within `RECENT_SECONDS`.

    Without those that a person gave up, and those whose machines are taken away or terminated.
    """
    listed = list(nodes)
    names = (node.name for node in listed if (until := counts_as_silent_until(node)) is not None and now < until)
    return Silence(len(listed), tuple(sorted(names)))


def is_reclaimed(node: Node) -> bool:
    """Whether the provider has announced that it takes the machine away."""
    return node.labels.get(INTERRUPTION_LABEL) == "spot-interruption"


def is_machine_ending(node: Node) -> bool:
    """Whether the silence of the node has a known cause: its machine is taken away or terminated."""
    return is_reclaimed(node) or node.status.terminate is not None


def counts_as_silent_until(node: Node) -> float | None:
    """Until when the node counts towards a mass failure, in unix seconds. None if it does not."""
    status = node.status
    if status.phase not in ("silent", "lost") or status.given_up or node.deleting or is_machine_ending(node):
        return None
    if status.phase == "silent":
        return math.inf
    return None if status.lost_at is None else status.lost_at + RECENT_SECONDS


def unhealthy(nodes: Iterable[Node]) -> Silence:
    """Nodes that are kept out of placement because jobs fail on them."""
    listed = list(nodes)
    names = [node.name for node in listed if node.status.unhealthy is not None and not node.deleting]
    return Silence(len(listed), tuple(sorted(names)), "unhealthy")


def fenced(start: EffectRecord | None) -> bool:
    """Whether the node itself stops the instance before the node counts as lost.

    An instance keeps the `onDisconnect` of its start. Without a record of the start nothing can be assumed.
    """
    return start is not None and start.request["spec"].get("onDisconnect") == "stop"


def gives_up_lost_instance(rule: str, start: EffectRecord | None) -> bool:
    """Whether the job's present `onDisconnect` rule gives an instance up once its node is lost.

    `stop` promises that two instances never run at once, so an instance that its node does not stop is kept.
    """
    return rule == "replace" or (rule == "stop" and fenced(start))
