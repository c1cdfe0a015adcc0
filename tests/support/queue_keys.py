"""Takes built-in keys from the work queue as the reconcile loop does: in the open transaction, without a lease."""

from __future__ import annotations

from functools import partial
from itertools import count
from typing import Any

from rmctl.controllers.runtime.commit import commit
from rmctl.controllers.runtime.decision import Decision
from rmctl.controllers.runtime.passes import Passes
from rmctl.resources.names import Ref
from rmctl.resources.resource import Resource
from rmctl.store import queue
from rmctl.store.db.transaction import Tx
from rmctl.store.queue import Claim
from rmctl.store.store import Store

_numbers = count()
_take = partial(queue.take, token=lambda: f"token-{next(_numbers)}", backoff=lambda errors: 2.0**errors)


def take_due(tx: Tx, limit: int = 100) -> list[Claim]:
    """The next ready keys, in the order in which they would be reconciled."""
    claims = (_take(tx, due) for due in queue.due_keys(tx, limit))
    return [claim for claim in claims if claim is not None]


def commit_decision(tx: Tx, resource: Resource[Any, Any], decision: Decision) -> None:
    """Enqueue and take the key of a resource, and commit a decision about it."""
    queue.enqueue(tx, resource.ref)
    (due,) = (key for key in queue.due_keys(tx, 100) if Ref(key.kind, key.name, key.project) == resource.ref)
    claim = _take(tx, due)
    assert claim is not None
    commit(tx, claim, resource, decision)


def reconcile_next(store: Store, passes: Passes) -> bool:
    """Reconcile the next ready key in a transaction of its own. False if no key is ready."""

    def reconcile(tx: Tx) -> bool:
        claims = take_due(tx, limit=1)
        for claim in claims:
            passes._run(tx, claim)
        return bool(claims)

    return store.write(reconcile)
