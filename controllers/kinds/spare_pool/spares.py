"""Determines which nodes are spares, how warm they are, and which are surplus."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from rmctl.controllers.fleet.node_loss import is_reclaimed
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import PoolSpec
from rmctl.resources.kinds.spare_pool import warmth
from rmctl.resources.records.allocation import DRAINING, OLD_AGENT

PROVISIONING_PHASES = ("prospective", "booting")
START_SECONDS = 10.0
"""How long the replacement of a taken spare waits for the start, since a rejected start gives the spare back."""


@dataclass(frozen=True)
class ObservedSpare:
    """A node that is tagged as a spare. `block_reasons` holds the reasons why it is unschedulable."""

    node: Node
    claimed: bool = False
    block_reasons: frozenset[str] = frozenset()

    @property
    def consumed(self) -> bool:
        """True if it is taken, or has run a job."""
        return self.claimed or not self.node.is_spare

    def seconds_to_await(self, now: float) -> float | None:
        """Return how long to put off its replacement, because it is taken but may be given back."""
        spare = self.node.status.spare
        if spare is None or spare.taken_at is None or not spare.returnable:
            return None
        if not self.claimed and self.node.status.phase == "running":  # the node's next reconcile gives it back
            return START_SECONDS
        return spare.taken_at + START_SECONDS - now if spare.taken_at <= now < spare.taken_at + START_SECONDS else None

    @property
    def is_broken(self) -> bool:
        """True if it has failed without a job, which its replacement may well do too."""
        if self.consumed or is_reclaimed(self.node):
            return False
        return self.node.status.phase == "lost" or not self.block_reasons.isdisjoint(("unhealthy", "not ready"))

    @property
    def is_too_old(self) -> bool:
        """True if it is waiting for an operator to upgrade its agent, or to drain it."""
        is_waiting = not (self.consumed or self.ending or self.node.status.phase == "lost")
        return is_waiting and OLD_AGENT in self.block_reasons

    @property
    def is_managed(self) -> bool:
        """True if this server launched its instance and may terminate it."""
        return self.node.spec.provider != "agent"

    @property
    def ready(self) -> bool:
        return self.node.status.phase == "running"

    @property
    def is_silent(self) -> bool:
        return self.node.status.phase == "silent"

    @property
    def ending(self) -> bool:
        return self.node.deleting or self.node.status.terminate is not None or DRAINING in self.block_reasons

    @property
    def effective(self) -> bool:
        """True if a job could use it now, or once it has booted or responds again.

        A silent spare is not replaced until it is lost. If the brake delays that, the fault may be on the server's
        side, where no replacement could join.
        """
        is_booting = self.is_managed and self.node.status.phase in PROVISIONING_PHASES
        if self.consumed or self.ending or self.block_reasons - {"unreachable"}:
            return False
        return self.ready or self.is_silent or is_booting

    def has_lost_tier(self, pool: PoolSpec) -> bool:
        """Return True if its instance's tier was renamed or removed, so that no job can be scheduled on it."""
        return self.is_managed and pool.tier(self.node.spec.tier or "") is None

    @property
    def last_activity(self) -> float:
        return self.node.status.idle_since or self.node.created_at

    def warmth(self, images: Collection[str]) -> float:
        """Return the fraction of `images` that the node has, or 0 if it is not ready."""
        return warmth(self.node.status.images, images) if self.ready else 0.0


def surplus(spares: Sequence[ObservedSpare], target: int, images: Collection[str]) -> tuple[ObservedSpare, ...]:
    """Return the spares in excess of the target, ordered by lowest warmth and then by longest idle time."""
    ranked = sorted(spares, key=lambda spare: (spare.warmth(images), spare.last_activity, spare.node.name))
    return tuple(ranked[: max(len(spares) - target, 0)])
