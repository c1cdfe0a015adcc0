"""The results that background tasks store for a pool's reconcile to read."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Generic, TypeVar

from rmctl.resources.model import Frozen
from rmctl.resources.names import Ref
from rmctl.store import queue, resources
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx

T = TypeVar("T", bound=Frozen)


@dataclass(frozen=True)
class PoolRows(Generic[T]):
    """At most one value per pool."""

    prefix: str
    model: type[T]

    def find(self, tx: Tx, pool: str) -> T | None:
        stored = meta.find(tx, self.prefix + pool)
        return None if stored is None else self.model.model_validate(stored)

    def put(self, tx: Tx, pool: str, value: T) -> None:
        if resources.contains(tx, Ref("pool", pool)):
            meta.put(tx, self.prefix + pool, value.model_dump(mode="json", by_alias=True))
            queue.enqueue(tx, Ref("pool", pool))

    def drop(self, tx: Tx, pool: str) -> None:
        meta.remove(tx, self.prefix + pool)
