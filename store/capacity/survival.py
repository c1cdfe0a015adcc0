"""The latest verdict on each pool's `survive` promise."""

from __future__ import annotations

from pydantic import Field

from rmctl.resources.kinds.pool import Pool, Survive
from rmctl.resources.model import Frozen
from rmctl.resources.names import Ref
from rmctl.store import queue, resources
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx

PREFIX = "survival/"


class Verdict(Frozen):
    promise: Survive
    holds: bool | None = None
    reason: str
    message: str
    failing: dict[str, int] = Field(default_factory=dict)
    """The losses that the pool would not survive, each with the revision at which that was first found."""


def find(tx: Tx, pool: Pool) -> Verdict | None:
    """Return None unless the pool's current promise has been checked."""
    stored = None if pool.spec.survive is None else meta.find(tx, PREFIX + pool.name)
    verdict = None if stored is None else Verdict.model_validate(stored)
    return verdict if verdict is not None and verdict.promise == pool.spec.survive else None


def put(tx: Tx, pool: str, verdict: Verdict) -> None:
    if resources.contains(tx, Ref("pool", pool)):
        meta.put(tx, PREFIX + pool, verdict.model_dump(mode="json", by_alias=True))
        queue.enqueue(tx, Ref("pool", pool))


def drop(tx: Tx, pool: str) -> None:
    meta.remove(tx, PREFIX + pool)
