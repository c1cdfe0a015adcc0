"""Claims keys from the work queue as the reconcile loops do."""

from __future__ import annotations

from typing import Any

from rmctl.controllers.runtime.commit import commit
from rmctl.controllers.runtime.decision import Decision
from rmctl.controllers.runtime.reconcile_loop import ReconcileLoop
from rmctl.controllers.runtime.time_budget import TimeBudget
from rmctl.resources.names import Ref
from rmctl.resources.resource import ManagedResource
from rmctl.store import queue
from rmctl.store.db.transaction import Tx
from rmctl.store.queue import Lease, QueueClaim
from rmctl.store.store import Store
from tests.support.fake_environment import FrozenClock


def backoff(errors: int) -> float:
    return 2.0**errors


def claim_ready(tx: Tx, limit: int = 100) -> list[QueueClaim]:
    """Claim the next ready keys of built-in kinds for this transaction."""
    return list(queue.claim(tx, queue.MAIN, limit, backoff))


def lease_ready(tx: Tx, limit: int = 100, lane: int = queue.MAIN) -> list[QueueClaim]:
    """Claim the next ready keys with a lease, so that a later transaction can complete them."""
    return list(queue.claim(tx, lane, limit, backoff, lease=Lease(lambda: f"token-{tx.new_uuid()}")))


def claim_key(tx: Tx, ref: Ref) -> QueueClaim:
    """Enqueue a key of a built-in kind, and claim it for this transaction."""
    queue.enqueue(tx, ref)
    return next(claim for claim in queue.claim(tx, queue.MAIN, 100, backoff) if claim.ref == ref)


def commit_decision(tx: Tx, resource: ManagedResource[Any, Any], decision: Decision) -> None:
    commit(tx, claim_key(tx, resource.ref), resource, decision)


def reconcile_next(store: Store, loop: ReconcileLoop) -> bool:
    """Reconcile the next ready key in its own transaction. Returns False if no key is ready."""
    budget = TimeBudget(FrozenClock(), store.writer.is_awaited)
    return store.write(lambda tx: loop._run_batch(tx, queue.MAIN, 1, budget) > 0)
