"""Work queue claims are exclusive and never lose an enqueue, with or without a lease."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from sqlalchemy import select

from rmctl.resources.names import Ref
from rmctl.store import queue
from rmctl.store.db.tables import queue as table
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import ClaimLost
from rmctl.store.queue import Lease, QueueClaim
from rmctl.store.store import Store
from tests.support.fake_environment import FakeClock
from tests.support.queue_keys import backoff

KEY = Ref("deploy", "site", "default")


def enqueue(store: Store, ref: Ref = KEY, at: float | None = None) -> None:
    store.write(lambda tx: queue.enqueue(tx, ref, at))


def claim(store: Store, clock: FakeClock, *, lease: float = 120.0, limit: int = 1) -> list[QueueClaim]:
    return store.write(lambda tx: list(queue.claim(tx, queue.DEFINED, limit, backoff, lease=Lease(clock.token, lease))))


def row(store: Store):
    with store.read() as tx:
        return tx.execute(select(table)).one_or_none()


@pytest.mark.req("T16")
def test_ten_enqueues_share_one_row(store: Store) -> None:
    for _ in range(10):
        enqueue(store)
    assert row(store).wakes == 10


@pytest.mark.req("T17")
def test_an_enqueue_keeps_the_earlier_time_and_preserves_the_claim(store: Store, clock: FakeClock) -> None:
    enqueue(store, at=1500.0)
    enqueue(store, at=1200.0)
    enqueue(store, at=1900.0)
    assert (row(store).available_at, row(store).wakes) == (1200.0, 3)
    clock.time = 1200.0
    claim(store, clock)
    before = row(store)
    enqueue(store)
    after = row(store)
    assert (after.token_hash, after.lease_generation, after.expires_at) == (
        before.token_hash,
        before.lease_generation,
        before.expires_at,
    )


@pytest.mark.req("T18")
def test_a_claim_stores_a_token_hash_an_expiry_and_the_enqueue_count(store: Store, clock: FakeClock) -> None:
    enqueue(store)
    enqueue(store)
    (held,) = claim(store, clock)
    stored = row(store)
    assert (held.wakes, stored.claimed_wakes, stored.expires_at, stored.lease_generation) == (2, 2, 1120.0, 1)
    assert held.token not in str(stored)
    assert claim(store, clock) == []


@pytest.mark.req("T18")
def test_a_claim_expires_exactly_at_its_expiry_time(store: Store, clock: FakeClock) -> None:
    enqueue(store)
    (held,) = claim(store, clock)
    clock.time = 1119.999
    assert claim(store, clock) == []
    store.write(lambda tx: queue.check_claim(tx, held))
    clock.time = 1120.0
    with pytest.raises(ClaimLost):
        store.write(lambda tx: queue.check_claim(tx, held))


@pytest.mark.req("T18")
def test_the_lease_generation_increases_with_each_claim(store: Store, clock: FakeClock) -> None:
    enqueue(store)
    generations = []
    for _ in range(3):
        (held,) = claim(store, clock)
        generations.append(held.lease_generation)
        store.write(lambda tx, held=held: queue.requeue(tx, held, 0.0))
    assert generations == [1, 2, 3]


WRITES: dict[str, Callable[[Tx, QueueClaim], object]] = {
    "hold": queue.check_claim,
    "renew": queue.renew,
    "settle": queue.settle,
    "release": queue.release,
    "requeue": lambda tx, held: queue.requeue(tx, held, 1.0),
    "fail": lambda tx, held: queue.fail(tx, held, 1.0),
    "rerun": lambda tx, held: queue.rerun(tx, held, 1.0),
}
with_each_write = pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)


@pytest.mark.req("T19", "T20", "CQ4", "CQ6")
@with_each_write
def test_an_expired_claim_writes_nothing(
    store: Store, clock: FakeClock, write: Callable[[Tx, QueueClaim], object]
) -> None:
    enqueue(store)
    (held,) = claim(store, clock)
    clock.time = held.expires_at
    before = row(store)
    with pytest.raises(ClaimLost):
        store.write(lambda tx: write(tx, held))
    assert row(store) == before


@with_each_write
def test_a_superseded_claim_cannot_write(
    store: Store, clock: FakeClock, write: Callable[[Tx, QueueClaim], object]
) -> None:
    """The later claim has not expired, so only its token and its lease generation differ."""
    enqueue(store)
    (first,) = claim(store, clock)
    clock.time = first.expires_at
    assert claim(store, clock) == []
    clock.time += 2.0
    (second,) = claim(store, clock)
    with pytest.raises(ClaimLost):
        store.write(lambda tx: write(tx, first))
    assert store.write(lambda tx: queue.check_claim(tx, second)) == second.wakes


@pytest.mark.req("T20", "CQ6")
def test_renewing_extends_the_lease_from_now(store: Store, clock: FakeClock) -> None:
    enqueue(store)
    (held,) = claim(store, clock)
    clock.time = 1100.0
    store.write(lambda tx: queue.renew(tx, held))
    assert row(store).expires_at == 1220.0


@pytest.mark.req("T21", "T22", "T23", "T25", "CQ6")
@pytest.mark.parametrize(
    ("finish", "delay", "delay_if_enqueued", "errors"),
    [
        pytest.param(queue.settle, None, 0.0, 0, id="settle"),
        pytest.param(queue.release, 0.0, 0.0, 0, id="release"),
        pytest.param(lambda tx, held: queue.requeue(tx, held, 60.0), 60.0, 0.0, 0, id="requeue"),
        pytest.param(lambda tx, held: queue.rerun(tx, held, 60.0), 0.0, 0.0, 0, id="rerun"),
        pytest.param(lambda tx, held: queue.fail(tx, held, 60.0), 60.0, queue.MIN_RETRY_SECONDS, 1, id="fail"),
        pytest.param(lambda tx, held: queue.fail(tx, held, 0.8), *[queue.MIN_RETRY_SECONDS] * 2, 1, id="fail-early"),
    ],
)
@pytest.mark.parametrize("enqueued", [False, True])
@pytest.mark.parametrize("leased", [False, True])
def test_an_enqueue_during_a_reconcile_is_never_lost(
    store: Store,
    clock: FakeClock,
    finish: Callable[[Tx, QueueClaim], object],
    delay: float | None,
    delay_if_enqueued: float,
    errors: int,
    enqueued: bool,
    leased: bool,
) -> None:
    """Without an enqueue, the key is ready after `delay`, or is removed if `delay` is None."""
    enqueue(store)
    claims = claim(store, clock) if leased else None
    clock.time += 1.0

    def reconcile(tx: Tx) -> None:
        (held,) = claims or queue.claim(tx, queue.DEFINED, 1, backoff)
        if enqueued:
            queue.enqueue(tx, KEY)
        finish(tx, held)

    store.write(reconcile)
    stored, delay = row(store), delay_if_enqueued if enqueued else delay
    if delay is None:
        assert stored is None
    else:
        assert (stored.available_at, stored.errors, stored.token_hash) == (clock.time + delay, errors, None)


@pytest.mark.req("T19", "T23")
def test_claiming_an_expired_key_records_an_error_and_backs_off(store: Store, clock: FakeClock) -> None:
    enqueue(store)
    claim(store, clock)
    clock.time = 1120.0
    assert claim(store, clock) == []
    stored = row(store)
    assert (stored.errors, stored.available_at, stored.token_hash) == (1, 1122.0, None)
    clock.time = 1122.0
    assert [held.errors for held in claim(store, clock)] == [1]


@pytest.mark.req("T23", "CQ6")
def test_errors_accumulate_until_a_success_resets_them(store: Store, clock: FakeClock) -> None:
    enqueue(store)
    counted = []
    for _ in range(3):
        (held,) = claim(store, clock)
        store.write(lambda tx, held=held: queue.fail(tx, held, 10.0))
        counted.append(row(store).errors)
        clock.time += 10.0
    (held,) = claim(store, clock)
    store.write(lambda tx: queue.requeue(tx, held, 0.0))
    assert (counted, row(store).errors) == ([1, 2, 3], 0)


@pytest.mark.req("T24")
def test_five_conflicts_retry_immediately_and_further_conflicts_back_off(store: Store, clock: FakeClock) -> None:
    """A successful reconcile resets the conflict count."""
    enqueue(store)
    delays = []

    def conflict() -> None:
        (held,) = claim(store, clock)
        store.write(lambda tx: queue.rerun(tx, held, 4.0))
        delays.append(row(store).available_at - clock.time)
        clock.time = row(store).available_at

    for _ in range(8):
        conflict()
    assert (delays, row(store).errors) == ([0.0, 0.0, 0.0, 0.0, 0.0, 4.0, 4.0, 4.0], 3)
    (held,) = claim(store, clock)
    store.write(lambda tx: queue.requeue(tx, held, 0.0))
    conflict()
    assert delays[-1] == 0.0


@pytest.mark.req("T25")
def test_an_enqueue_shortens_a_backoff_to_no_less_than_one_second(store: Store, clock: FakeClock) -> None:
    enqueue(store)
    (held,) = claim(store, clock)
    store.write(lambda tx: queue.fail(tx, held, 60.0))
    clock.time = 1000.2
    enqueue(store)
    assert row(store).available_at == 1001.0
    clock.time = 1030.0
    enqueue(store)
    assert row(store).available_at == 1001.0


@pytest.mark.req("CQ3")
def test_a_lease_under_300_ms_is_rejected(store: Store, clock: FakeClock) -> None:
    for lease, limit in ((0.0, 1), (0.29, 1), (120.0, 0)):
        with pytest.raises(ValueError, match="the minimum is"):
            claim(store, clock, lease=lease, limit=limit)


def test_the_oldest_ready_key_is_served_first(store: Store, clock: FakeClock) -> None:
    for name, at in (("c", 900.0), ("a", 950.0), ("b", 800.0), ("later", 2000.0)):
        enqueue(store, Ref("deploy", name, "default"), at)
    assert [held.ref.name for held in claim(store, clock, limit=10)] == ["b", "c", "a"]


@pytest.mark.req("T25")
def test_a_key_enqueued_before_its_lease_expired_skips_the_backoff(store: Store, clock: FakeClock) -> None:
    enqueue(store)
    (held,) = claim(store, clock)
    enqueue(store)
    clock.time = held.expires_at
    claim(store, clock)
    assert (row(store).errors, row(store).available_at) == (1, clock.time + queue.MIN_RETRY_SECONDS)


@pytest.mark.req("T21")
def test_a_claim_stays_valid_if_finishing_it_is_rolled_back(store: Store) -> None:
    def fail_and_raise(tx: Tx, held: QueueClaim) -> None:
        queue.fail(tx, held, 5.0)
        raise RuntimeError

    def reconcile(tx: Tx) -> None:
        queue.enqueue(tx, KEY)
        (held,) = queue.claim(tx, queue.DEFINED, 1, backoff)
        with pytest.raises(RuntimeError):
            tx.attempt(lambda part: fail_and_raise(part, held))
        queue.enqueue(tx, KEY)
        queue.settle(tx, held)

    store.write(reconcile)
    assert (row(store).available_at, row(store).errors) == (1000.0, 0)


def test_a_claim_sees_queue_changes_from_earlier_reconciles_in_its_batch(store: Store) -> None:
    first, enqueued, removed = (Ref("deploy", name, "default") for name in ("first", "enqueued", "removed"))

    def reconcile(tx: Tx) -> list[Ref]:
        reconciled = []
        for ref in (first, enqueued, removed):
            queue.enqueue(tx, ref)
        for held in queue.claim(tx, queue.DEFINED, 3, backoff):
            if held.ref == first:
                queue.enqueue(tx, enqueued)
                queue.remove(tx, removed)
            queue.settle(tx, held)
            reconciled.append(held.ref)
        return reconciled

    assert (store.write(reconcile), row(store)) == ([first, enqueued], None)
