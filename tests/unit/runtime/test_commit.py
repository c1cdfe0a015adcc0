"""Committing a decision is fenced by the claim, and keeps a finalizer while an effect is in flight."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.commit import commit
from rmctl.controllers.runtime.decision import Decision
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.kinds.pool import PoolStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import EFFECTS_FINALIZER, Effect
from rmctl.resources.records.event import Event
from rmctl.resources.resource import ManagedResource
from rmctl.store import effects, events, queue, resources
from rmctl.store.errors import ClaimLost
from rmctl.store.queue import QueueClaim
from rmctl.store.store import Store
from tests.support.builders import POOL, a_job_entry, a_pool
from tests.support.fake_environment import FakeClock
from tests.support.queue_keys import commit_decision, lease_ready

START = Effect("StartJob", "start/1/1", "agents", {"x": 1}, target="n")


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    opened = Store.open(tmp_path, FakeClock(), WATCHES)
    yield opened
    opened.close()


def claimed(store: Store) -> QueueClaim:
    (claim,) = store.write(lambda tx: lease_ready(tx, limit=1))
    return claim


def deleting(store: Store, *, finalizers: tuple[str, ...]) -> ManagedResource[Any, Any]:
    """Creates the pool with these finalizers and requests its deletion."""
    created = store.write(lambda tx: resources.create(tx, POOL, a_pool(), finalizers=finalizers))
    pool = store.write(lambda tx: resources.request_deletion(tx, created))
    assert pool is not None
    return pool


def test_a_lost_claim_removes_nothing(store: Store) -> None:
    """The final reconcile of a deleted resource is fenced like any other."""
    resource = deleting(store, finalizers=("hold",))
    claim = claimed(store)
    store.write(queue.expire_all)
    with pytest.raises(ClaimLost):
        store.write(lambda tx: commit(tx, claim, resource, Decision(PoolStatus(), finalizers=())))
    with store.read() as tx:
        assert resources.find(tx, POOL) is not None


def test_a_pending_effect_blocks_deletion_after_the_decision_drops_its_finalizers(store: Store) -> None:
    resource = deleting(store, finalizers=("hold", EFFECTS_FINALIZER))
    store.write(lambda tx: effects.record(tx, resource, START))
    store.write(lambda tx: commit_decision(tx, resource, Decision(PoolStatus(), finalizers=())))
    with store.read() as tx:
        pool = resources.find(tx, POOL)
    assert pool is not None
    assert pool.finalizers == (EFFECTS_FINALIZER,)


def test_a_status_references_the_cited_event_by_id(store: Store) -> None:
    """Identical events share a row, so a repeated event is cited by the same ID."""
    bundle = {"pool": "local", "bundle": "b", "role": "primary", "index": 0, **a_job_entry()}
    store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    ref = Ref("job", "b.primary.web", "default")
    store.write(lambda tx: resources.create(tx, ref, bundle))
    chosen = Event("PlacementDecision", "node-a of 2 nodes, tier local")
    cited = []
    for emitted in ((Event("JobUpdated", "x"), chosen), (chosen,)):
        with store.read() as tx:
            job = resources.get(tx, ref)
        decision = Decision(JobStatus(), events=emitted, cite=chosen)
        store.write(lambda tx, j=job, d=decision: commit_decision(tx, j, d))
        with store.read() as tx:
            cited.append(resources.get(tx, ref).status.decision)
            stored = next(event for event in events.list_for(tx, ref) if event.type == "PlacementDecision")
        assert cited[-1] == str(stored.id)
    assert cited[0] == cited[1]
