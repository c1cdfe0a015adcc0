"""Which nodes are spares now, how warm they are, and which of them are too many."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.spare_pool import warmth
from rmctl.resources.records.allocation import DRAINING

UP = ("running", "silent")
AWAITED = ("prospective", "booting")


@dataclass(frozen=True)
class SpareSeen:
    """A node that is tagged as a spare. `closed` are the reasons why it takes no jobs."""

    node: Node
    claimed: bool = False
    closed: frozenset[str] = frozenset()

    @property
    def consumed(self) -> bool:
        """Whether it has had a job, and so is an ordinary node for good."""
        return self.claimed or not self.node.is_spare

    @property
    def ordered(self) -> bool:
        """Whether this server has started its machine, and may end it."""
        return self.node.spec.provider != "agent"

    @property
    def ready(self) -> bool:
        """Whether its agent has connected. A silent one counts until it is lost."""
        return self.node.status.phase in UP

    @property
    def ending(self) -> bool:
        return self.node.deleting or self.node.status.terminate is not None or DRAINING in self.closed

    @property
    def effective(self) -> bool:
        """Whether a job could get it now, or once it has booted."""
        comes = self.ordered and self.node.status.phase in AWAITED
        return not (self.consumed or self.ending or self.closed - {"unreachable"}) and (self.ready or comes)

    @property
    def last_activity(self) -> float:
        return self.node.status.idle_since or self.node.created_at

    def warmth(self, images: Collection[str]) -> float:
        """The share of these images that it holds; 0 before it has booted."""
        return warmth(self.node.status.images, images) if self.ready else 0.0


def surplus(spares: Sequence[SpareSeen], target: int, images: Collection[str]) -> tuple[SpareSeen, ...]:
    """The spares above the target: the coldest first, and of equally cold ones those that were idle for longest."""
    by_worth = sorted(spares, key=lambda one: (one.warmth(images), one.last_activity, one.node.name))
    return tuple(by_worth[: max(len(spares) - target, 0)])
