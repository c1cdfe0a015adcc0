"""The rules for declaring an unresponsive node, and its instances, lost."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import filterfalse

from rmctl.resources.kinds.interruption import INTERRUPTION_LABEL
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Brake
from rmctl.resources.records.effect import CANCELLED, EffectRecord

RECENT_SECONDS = 600.0
"""How long a node counts towards a mass failure after it is declared lost."""


@dataclass(frozen=True)
class Silence:
    """The nodes in a pool that have the same problem, and the pool's total node count."""

    nodes: int
    names: tuple[str, ...]
    problem: str = "not responding"
    spares: frozenset[str] = frozenset()
    """The unused spares that are left out of both counts."""

    @classmethod
    def count(cls, nodes: int, silent: Iterable[str], spares: Iterable[str], *, is_total: bool) -> Silence:
        """A spare's silence is evidence of a common cause only if it `is_total`, with no node responding."""
        ignored = frozenset(() if is_total else spares)
        return cls(nodes - len(ignored), tuple(filterfalse(ignored.__contains__, silent)), spares=ignored)

    def including(self, node: str) -> Silence:
        return self if node in self.spares else replace(self, names=(*self.names, node))

    def exceeds(self, brake: Brake) -> bool:
        """Return True if too many nodes are affected to replace them, since the cause probably lies elsewhere."""
        return len(self.names) >= brake.min_nodes and len(self.names) > brake.lost_fraction * self.nodes

    def describe(self, pool: str) -> str:
        return f"{len(self.names)} of {self.nodes} nodes in pool {pool} are {self.problem}"


def mass_failure(nodes: Iterable[Node], now: float) -> Silence:
    """Return the nodes that are unresponsive, or were lost within the last `RECENT_SECONDS`.

    Excludes nodes that an operator declared lost, and nodes whose instances are being reclaimed or terminated.
    """
    listed = list(nodes)
    names = (node.name for node in listed if (until := counts_as_silent_until(node)) is not None and now < until)
    spares = {node.name for node in listed if node.is_unused_spare}
    is_total = all(node.status.phase != "running" for node in listed)
    return Silence.count(len(listed), sorted(names), spares, is_total=is_total)


def is_reclaimed(node: Node) -> bool:
    """Return True if the provider has announced that it will reclaim the instance, or is already doing so."""
    return node.status.reclaimed or node.labels.get(INTERRUPTION_LABEL) == "spot-interruption"


def is_machine_ending(node: Node) -> bool:
    """Return True if the instance is being reclaimed or terminated, which explains why it is not responding."""
    return is_reclaimed(node) or node.status.terminate is not None


def has_machine_ended(node: Node | None) -> bool:
    """Return True if the instance is gone, or is certain to go. None stands for a deleted node."""
    return node is None or node.deleting or node.status.given_up or is_machine_ending(node)


def counts_as_silent_until(node: Node) -> float | None:
    """Return the Unix time until which the node counts towards a mass failure, or None if it does not count."""
    status = node.status
    if not status.is_missing or node.deleting or is_machine_ending(node):
        return None
    if status.phase == "silent":
        return math.inf
    return None if status.lost_at is None else status.lost_at + RECENT_SECONDS


def unhealthy(nodes: Iterable[Node]) -> Silence:
    """Return the nodes that are excluded from placement because jobs keep failing on them."""
    listed = [node for node in nodes if not node.is_unused_spare]
    names = [node.name for node in listed if node.status.unhealthy is not None and not node.deleting]
    return Silence(len(listed), tuple(sorted(names)), "unhealthy")


def fenced(start: EffectRecord | None) -> bool:
    """Return True if the node's agent stops the job's instance before the node is declared lost.

    An instance keeps the `onDisconnect` setting that it was started with. Without a start record, this is False.
    """
    return start is not None and start.request["spec"].get("onDisconnect") == "stop"


def is_unconfirmed(start: EffectRecord, heard_at: float) -> bool:
    """Return True if a start may have been executed since its node was last heard, at the Unix time `heard_at`."""
    may_have_arrived = start.attempts > 0 and (start.state != "rejected" or start.code == CANCELLED)
    return may_have_arrived and heard_at < (start.completed_at or start.started_at or start.created_at)


def may_replace_lost_instance(rule: str, *, is_fenced: bool) -> bool:
    """Return True if the job's current `onDisconnect` rule allows replacing an instance on a lost node.

    `stop` guarantees that two instances never run concurrently, so it allows a replacement only if the old instance
    is fenced.
    """
    return rule == "replace" or (rule == "stop" and is_fenced)
