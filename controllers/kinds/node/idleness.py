"""When an instance without jobs is due for termination."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.kinds.node.machine import is_ordered, tier_of
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.node import Node, NoSchedule
from rmctl.resources.kinds.pool import PoolSpec


def is_held_by(drain: Drain | None, blocks: Sequence[NoSchedule]) -> bool:
    """Whether a drain controls the instance: it is in progress, or keeps the instance until the node is uncordoned."""
    if drain is None:
        return False
    return drain.runs or (drain.spec.when_empty == "keep" and any(row.by == str(drain.ref) for row in blocks))


def idle_since(node: Node, now: float, *, unused: bool) -> float | None:
    return (node.status.idle_since or now) if unused and is_ordered(node) else None


def expires_at(node: Node, pool: PoolSpec | None, since: float | None) -> float | None:
    """None if the instance is kept. A spare is kept until its spare pool releases it, or until it has had a job."""
    seconds = tier_of(node, pool).idle_seconds
    return None if since is None or node.is_spare or not seconds else since + seconds
