"""Checks the queue and resources against a model: no enqueue is lost, and no key is claimed twice."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, invariant, multiple, rule, run_state_machine_as_test
from sqlalchemy import delete, select

from rmctl.controllers.registry import WATCHES
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.pool import PoolStatus
from rmctl.resources.names import Ref
from rmctl.resources.wire import to_wire
from rmctl.store import changes, queue, resources
from rmctl.store.db import tables
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import BeingDeleted, ClaimLost, Conflict
from rmctl.store.queue import LEASE_SECONDS, Lease, QueueClaim
from rmctl.store.store import Store
from tests.support import postgres
from tests.support.builders import a_pool
from tests.support.fake_environment import FakeClock
from tests.support.queue_keys import backoff
from tests.support.sampling import share

pytestmark = pytest.mark.slow

T = TypeVar("T")
CLOCK = FakeClock()
STORES: list[Store] = []
"""Holds the current test's store."""
KEYS = st.sampled_from([Ref("pool", name) for name in "ab"])
DOCUMENTS = st.sampled_from([a_pool(maxRestartsPerHour=number) for number in (1, 2)])
FINALIZER = "test/kept"
ENDINGS = st.sampled_from(["settle", "requeue", "fail", "rerun", "release"])


def write(fn: Callable[[Tx], T]) -> T:
    return STORES[-1].write(fn)


def read() -> AbstractContextManager[Tx]:
    return STORES[-1].read()


def queue_rows() -> dict[Ref, Any]:
    with read() as tx:
        return {Ref(row.kind, row.name, row.project): row for row in queue.list_all(tx)}


def contents() -> list[list[tuple[Any, ...]]]:
    """Return the rows of every table that reconciling these keys could modify."""
    with read() as tx:
        touched = (tables.resources, tables.queue, tables.changes, tables.events, tables.labels)
        return [[tuple(row) for row in tx.execute(select(table).order_by(*table.primary_key))] for table in touched]


@dataclass
class ModelResource:
    """The model's state for an existing resource."""

    document: Any
    generation: int = 1
    deleting: bool = False


@dataclass(frozen=True)
class Held:
    """A claim, possibly expired, and the resource as its reconcile read it."""

    claim: QueueClaim
    resource: Any


class QueueAndResources(RuleBasedStateMachine):
    """The model tracks four things per key.

    `enqueued_at` is the time of the latest enqueue since the last claim, `failed` the time of the last recorded error,
    `ended` the time of the last release, and `owner` the most recently issued claim.
    """

    held = Bundle("held")

    def __init__(self) -> None:
        super().__init__()
        used = [table for table in reversed(tables.metadata.sorted_tables) if table is not tables.commits]
        write(lambda tx: [tx.write(delete(table)) for table in used])
        CLOCK.time = 1_000.0
        self.known: dict[Ref, ModelResource] = {}
        self.enqueued_at: dict[Ref, float] = {}
        self.owner: dict[Ref, QueueClaim] = {}
        self.failed: dict[Ref, float] = {}
        self.ended: dict[Ref, float] = {}

    def live(self, ref: Ref) -> bool:
        claim = self.owner.get(ref)
        return claim is not None and claim.expires_at > CLOCK.time

    def record_enqueue(self, ref: Ref) -> None:
        self.enqueued_at[ref] = CLOCK.time

    @rule(ref=KEYS, document=DOCUMENTS)
    def apply(self, ref: Ref, document: Any) -> None:
        known = self.known.get(ref)
        existing = write(partial(resources.find, ref=ref))
        if existing is None:
            write(lambda tx: resources.create(tx, ref, document, finalizers=(FINALIZER,)))
            assert known is None
            self.known[ref] = ModelResource(document)
            self.record_enqueue(ref)
            return
        assert known is not None
        replace = partial(resources.replace, resource=existing, document=document)
        if known.deleting and document != known.document:
            with pytest.raises(BeingDeleted):
                write(replace)
            return
        stored = write(replace)
        if document == known.document:
            assert stored is existing
        else:
            known.document, known.generation = document, known.generation + 1
            self.record_enqueue(ref)
        assert stored.generation == known.generation

    @rule(ref=KEYS)
    def delete(self, ref: Ref) -> None:
        existing = write(partial(resources.find, ref=ref))
        if existing is not None:
            write(partial(resources.request_deletion, resource=existing))
        if existing is not None and not self.known[ref].deleting:
            self.known[ref].deleting = True
            self.record_enqueue(ref)

    @rule(ref=KEYS)
    def poke(self, ref: Ref) -> None:
        write(partial(queue.enqueue, ref=ref))
        self.record_enqueue(ref)

    @rule(seconds=st.sampled_from([0.1, 1.0, 5.0, 31.0, LEASE_SECONDS]))
    def tick(self, seconds: float) -> None:
        CLOCK.time += seconds

    @rule(target=held, ref=KEYS, document=DOCUMENTS)
    def apply_and_claim(self, ref: Ref, document: Any) -> Any:
        """Makes claims as frequent as the rules that act on them."""
        self.apply(ref, document)
        return self.claim()

    @rule(target=held)
    def claim(self) -> Any:
        """Claim a key with a lease, as for custom kinds."""
        claims = write(lambda tx: list(queue.claim(tx, queue.MAIN, 1, backoff, lease=Lease(CLOCK.token))))
        self._record_claims(claims)
        if not claims:
            return multiple()
        (claim,) = claims
        self.owner[claim.ref] = claim
        return Held(claim, write(partial(resources.find, ref=claim.ref)))

    @rule(ref=KEYS, how=ENDINGS, during=st.booleans())
    def enqueue_and_reconcile(self, ref: Ref, how: str, during: bool) -> None:
        """Reconcile without a lease, as for built-in kinds. With `during`, the key is enqueued again mid-reconcile."""

        def reconcile(tx: Tx) -> Held | None:
            queue.enqueue(tx, ref)
            for claim in queue.claim(tx, queue.MAIN, 1, backoff):
                held = Held(claim, resources.find(tx, claim.ref))
                if during:
                    queue.enqueue(tx, claim.ref)
                tx.attempt(partial(self._finish, entry=held, how=how))
                return held
            return None

        held = write(reconcile)
        self.record_enqueue(ref)
        self._record_claims([] if held is None else [held.claim])
        if held is not None:
            if during:
                self.record_enqueue(held.claim.ref)
            self.ended[held.claim.ref] = CLOCK.time
            self._update_model(held.claim.ref, held, how)

    def _record_claims(self, claims: list[QueueClaim]) -> None:
        for claim in claims:
            assert claim.ref not in self.owner, "two claims on one key"
            self.enqueued_at.pop(claim.ref, None)
        rows = queue_rows()
        for ref in [ref for ref in self.owner if not self.live(ref) and rows[ref].expires_at is None]:
            del self.owner[ref]  # its expired lease was revoked, which counts as an error
            self.failed[ref] = CLOCK.time

    @rule(entry=held, how=ENDINGS)
    def finish(self, entry: Held, how: str) -> None:
        ref = entry.claim.ref
        valid = self.owner.get(ref) is entry.claim and self.live(ref)
        before = contents()
        try:
            write(partial(self._finish, entry=entry, how=how))
        except ClaimLost:
            assert not valid, "a live claim was rejected"
            assert contents() == before, "a write with a lost claim was committed"
            return
        except Conflict:
            assert valid, "a lost claim reached the resource write"
            assert contents() == before, "a conflicting reconcile was committed"
            write(partial(queue.rerun, claim=entry.claim, delay=8.0))
            how = "rerun"
        assert valid, "a lost claim was accepted"
        del self.owner[ref]
        self.ended[ref] = CLOCK.time
        self._update_model(ref, entry, how)

    def _finish(self, tx: Tx, entry: Held, how: str) -> None:
        claim, resource = entry.claim, entry.resource
        if resource is not None and how in ("settle", "requeue"):
            queue.check_claim(tx, claim)
            status = PoolStatus(conditions=(condition("Ready", True, "HasCapacity"),))
            last = how == "settle" and resource.deleting
            stored = resources.replace_status(tx, resource, status, finalizers=() if last else None)
            if resources.remove_if_free(tx, stored):
                return
        endings: dict[str, Callable[[], None]] = {
            "settle": lambda: queue.settle(tx, claim),
            "requeue": lambda: queue.requeue(tx, claim, 10.0),
            "fail": lambda: queue.fail(tx, claim, 8.0),
            "rerun": lambda: queue.rerun(tx, claim, 8.0),
            "release": lambda: queue.release(tx, claim),
        }
        endings[how]()

    def _update_model(self, ref: Ref, entry: Held, how: str) -> None:
        gone = how == "settle" and entry.resource is not None and entry.resource.deleting
        if gone:
            del self.known[ref]
            self.enqueued_at.pop(ref, None)
        elif how in ("rerun", "release"):
            self.enqueued_at.setdefault(ref, CLOCK.time)
        row = queue_rows().get(ref)
        if how == "settle" and ref not in self.enqueued_at:
            assert row is None, "a settled key is still queued without an enqueue"
        if how == "fail" or (how == "rerun" and entry.claim.conflicts >= queue.MAX_CONFLICT_RETRIES):
            assert row is not None
            assert row.errors == entry.claim.errors + 1
            self.failed[ref] = CLOCK.time

    @invariant()
    def store_matches_acknowledged_writes(self) -> None:
        with read() as tx:
            stored = {
                r.ref: ModelResource(r.document, r.generation, r.deleting) for r in resources.list_all(tx, "pool")
            }
            ahead = [r.ref for r in resources.list_all(tx, "pool") if r.status.observed_generation > r.generation]
        assert (stored, ahead) == (self.known, [])

    @invariant()
    def no_enqueue_is_lost_or_delayed(self) -> None:
        rows = queue_rows()
        for ref in self.owner:
            assert ref in rows, f"{ref} is claimed but not in the queue"
        for ref, at in self.enqueued_at.items():
            assert ref in rows, f"{ref} was enqueued but is not in the queue"
            row = rows[ref]
            due = max(at, self.ended.get(ref, at))
            limit = max(due, self.failed[ref] + queue.MIN_RETRY_SECONDS) if row.errors else due
            if row.expires_at is None:
                assert row.available_at <= limit, (
                    f"{ref} was enqueued at {at} but is not ready until {row.available_at}"
                )

    @invariant()
    def replayed_changes_match_the_table(self) -> None:
        with read() as tx:
            view: dict[Ref, Any] = {}
            for change in changes.since(tx, 0, kind="pool", limit=10_000):
                view[change.ref] = None if change.type == "DELETED" else change.document
            table = {r.ref: to_wire(r) for r in resources.list_all(tx, "pool")}
        assert {ref: document for ref, document in view.items() if document is not None} == table


@pytest.mark.req("T16", "T17", "T19", "T21", "T22")
@pytest.mark.parametrize(
    ("database", "examples"), [("sqlite", 150), pytest.param("postgres", 30, marks=pytest.mark.needs("postgres"))]
)
def test_queue_and_resources(database: str, examples: int, tmp_path: Path) -> None:
    if database == "sqlite":
        STORES[:] = [Store.in_memory(CLOCK, WATCHES)]
    else:
        STORES[:] = [postgres.open_store(postgres.emptied(), tmp_path, CLOCK)]
    limits = settings(max_examples=share(examples), stateful_step_count=40, suppress_health_check=list(HealthCheck))
    with closing(STORES[-1]):
        run_state_machine_as_test(QueueAndResources, settings=limits)
