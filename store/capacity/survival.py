"""The latest verdict on each pool's `survive` promise."""

from __future__ import annotations

from pydantic import Field

from rmctl.resources.kinds.pool import Pool, Survive
from rmctl.resources.model import Frozen
from rmctl.resources.reasons import SurvivalReason
from rmctl.store.capacity.pool_rows import PoolRows
from rmctl.store.db.transaction import Tx


class SurvivalVerdict(Frozen):
    promise: Survive
    holds: bool | None = None
    reason: SurvivalReason
    message: str
    failing: dict[str, int] = Field(default_factory=dict)
    """The losses that the pool would not survive, each with the revision at which that was first found."""


ROWS = PoolRows("survival/", SurvivalVerdict)


def find(tx: Tx, pool: Pool) -> SurvivalVerdict | None:
    """Return None unless the pool's current promise has been checked."""
    verdict = None if pool.spec.survive is None else ROWS.find(tx, pool.name)
    return verdict if verdict is not None and verdict.promise == pool.spec.survive else None
