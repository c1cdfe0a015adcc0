"""How the worker pool claims work."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.controllers.runtime.worker_pool import ClaimSource, WorkerPool
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store


def test_a_worker_pool_without_a_free_slot_claims_nothing_and_retries() -> None:
    def take(_tx: Tx, limit: int) -> Sequence[str]:
        raise AssertionError(f"asked for {limit} claims")

    environment = Threads()
    store = Store.in_memory(environment, WATCHES)
    source: ClaimSource[str] = ClaimSource(take, lambda _tx: None, lambda _notes: None)
    pool = WorkerPool(store, environment, "test", source, lambda: None, workers=1, max_claims=0)
    assert store.write(pool.run) == ((), True, None)
    store.close()
