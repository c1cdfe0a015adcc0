"""Checks claim order within transactions against a dictionary model, using the real writer and its buffer."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from rmctl.controllers.registry import WATCHES
from rmctl.resources.names import Ref
from rmctl.store import queue
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store
from tests.support.fake_environment import FakeClock
from tests.support.queue_keys import claim_ready
from tests.support.sampling import share

HEAD_START_SECONDS = {"interruption": 120.0, "drain": 60.0, "pool": 0.0}
DELAY_SECONDS = 8.0
POOL, DRAIN = Ref("pool", "a"), Ref("drain", "c")
keys = st.sampled_from([POOL, Ref("pool", "b"), DRAIN, Ref("interruption", "d")])


@dataclass(frozen=True)
class Enqueue:
    ref: Ref
    delay: float = 0.0


@dataclass(frozen=True)
class Reconcile:
    """Claims the next key, enqueues the keys in `enqueues`, and finishes with `outcome`."""

    outcome: str
    enqueues: tuple[Ref, ...] = ()


@dataclass(frozen=True)
class RolledBack:
    """An enqueue in a nested transaction that is rolled back."""

    ref: Ref


@dataclass(frozen=True)
class Tick:
    seconds: float


Step = Enqueue | Reconcile | RolledBack | Tick
steps = st.one_of(
    st.builds(Enqueue, keys, st.sampled_from([0.0, 0.0, 30.0])),
    st.builds(Reconcile, st.just("settle")),
    st.builds(Reconcile, st.sampled_from(["settle", "requeue", "fail"]), st.lists(keys, max_size=2).map(tuple)),
    st.builds(RolledBack, keys),
    st.builds(Tick, st.sampled_from([0.5, 10.0, 70.0])),
)


@dataclass(frozen=True)
class Entry:
    ready_at: float
    errors: int = 0
    failed_at: float = 0.0


class Refused(Exception):
    pass


@dataclass
class Model:
    """Applies each step to the queue and to `entries`, whose order breaks ties."""

    clock: FakeClock
    entries: dict[Ref, Entry] = field(default_factory=dict)

    def run(self, tx: Tx, transaction: list[Step]) -> None:
        for step in transaction:
            match step:
                case Enqueue(ref, delay):
                    self.enqueue(tx, ref, tx.now + delay)
                case Reconcile():
                    self.reconcile(tx, step)
                case RolledBack(ref):
                    with suppress(Refused):
                        tx.attempt(partial(enqueue_and_fail, ref=ref))
                case Tick(seconds):
                    self.clock.time += seconds
                    tx.now = self.clock.time

    def enqueue(self, tx: Tx, ref: Ref, at: float) -> None:
        queue.enqueue(tx, ref, at)
        entry = self.entries.get(ref, Entry(at))
        earliest = max(at, entry.failed_at + queue.MIN_RETRY_SECONDS) if entry.errors else at
        if earliest < entry.ready_at:
            del self.entries[ref]
        self.entries[ref] = replace(entry, ready_at=min(entry.ready_at, earliest))

    def reconcile(self, tx: Tx, step: Reconcile) -> None:
        ready = {ref: entry for ref, entry in self.entries.items() if entry.ready_at <= tx.now}
        rank = {ref: entry.ready_at - HEAD_START_SECONDS[ref.kind] for ref, entry in ready.items()}
        claims = claim_ready(tx, limit=1)
        assert [claim.ref for claim in claims] == sorted(rank, key=rank.__getitem__)[:1]
        for claim in claims:
            errors = self.entries[claim.ref].errors
            for ref in step.enqueues:
                self.enqueue(tx, ref, tx.now)
            self.finish(tx, claim, step.outcome, errors, enqueued=claim.ref in step.enqueues)

    def finish(self, tx: Tx, claim: queue.QueueClaim, outcome: str, errors: int, *, enqueued: bool) -> None:
        del self.entries[claim.ref]
        if outcome == "fail":
            queue.fail(tx, claim, DELAY_SECONDS)
            delay = queue.MIN_RETRY_SECONDS if enqueued else DELAY_SECONDS
            self.entries[claim.ref] = Entry(tx.now + delay, errors + 1, tx.now)
        elif outcome == "requeue":
            queue.requeue(tx, claim, DELAY_SECONDS)
            self.entries[claim.ref] = Entry(tx.now if enqueued else tx.now + DELAY_SECONDS)
        else:
            queue.settle(tx, claim)
            if enqueued:
                self.entries[claim.ref] = Entry(tx.now)


def enqueue_and_fail(tx: Tx, ref: Ref) -> None:
    queue.enqueue(tx, ref)
    raise Refused


@pytest.fixture(scope="module")
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture(scope="module")
def store(clock, tmp_path_factory):
    opened = Store.open(tmp_path_factory.mktemp("queue"), clock, WATCHES, synchronous="OFF")
    yield opened
    opened.close()


@pytest.mark.req("T16", "T21", "T27")
@settings(max_examples=share(200))
@given(transactions=st.lists(st.lists(steps, min_size=1, max_size=8), min_size=1, max_size=5))
@example(
    transactions=[[Enqueue(DRAIN), Reconcile("settle"), Enqueue(POOL), Tick(10), Enqueue(DRAIN), Reconcile("settle")]]
)
def test_keys_are_reconciled_in_order_and_no_enqueue_is_lost(store, clock, transactions):
    store.write(lambda tx: [queue.remove(tx, Ref(row.kind, row.name)) for row in queue.list_all(tx)])
    model = Model(clock)
    for transaction in transactions:
        store.write(partial(model.run, transaction=transaction))
        with store.read() as tx:
            stored = {Ref(row.kind, row.name): (row.available_at, row.errors) for row in queue.list_all(tx)}
        assert stored == {ref: (entry.ready_at, entry.errors) for ref, entry in model.entries.items()}
