"""An effect is recorded before it is applied, claimed by one worker at a time, and immutable once final."""

from __future__ import annotations

import pytest
from sqlalchemy import update

from rmctl.resources.records.effect import Applied, Deferred, Effect, Rejected, Unknown
from rmctl.resources.resource import ManagedResource
from rmctl.store import effects, resources
from rmctl.store.db.tables import effects as table
from rmctl.store.effects import EffectClaim
from rmctl.store.errors import ClaimLost, EffectMismatch
from rmctl.store.queue import hashed
from rmctl.store.store import Store
from tests.support.builders import POOL, a_pool
from tests.support.fake_environment import FakeClock
from tests.support.stores import only_sqlite

START = Effect("StartJob", "start/1/1", "agents", {"command": ["sleep"]}, target="node-a")


@pytest.fixture
def owner(store: Store) -> ManagedResource:
    return store.write(lambda tx: resources.create(tx, POOL, a_pool()))


def record(store: Store, owner: ManagedResource, effect: Effect = START):
    return store.write(lambda tx: effects.record(tx, owner, effect))


def claim(store: Store, clock: FakeClock) -> list[EffectClaim]:
    return list(store.write(lambda tx: effects.claim(tx, "agents", limit=5, token=clock.token)))


def find_effect(store: Store, owner: ManagedResource, key: str = "start/1/1"):
    with store.read() as tx:
        return effects.find(tx, owner.uid, key)


@pytest.mark.req("T30", "CF1")
def test_a_new_effect_is_fully_recorded_as_pending(store: Store, owner: ManagedResource) -> None:
    recorded = record(store, owner)
    assert (
        recorded.state,
        recorded.kind,
        recorded.generation,
        recorded.fingerprint,
        recorded.request,
        recorded.attempts,
        recorded.external_ref,
    ) == (
        "pending",
        "StartJob",
        1,
        START.fingerprint,
        {"command": ["sleep"]},
        0,
        None,
    )
    assert (recorded.created_at, recorded.started_at, recorded.completed_at) == (1000.0, None, None)


@pytest.mark.req("T31")
@pytest.mark.parametrize(
    ("other", "field"),
    [
        (Effect("StartJob", "start/1/1", "agents", {"command": ["other"]}, target="node-a"), r"request\.command\[0\]"),
        (Effect("StartJob", "start/1/1", "agents", {"command": ["sleep"]}, target="node-b"), "target"),
        (Effect("StopJob", "start/1/1", "agents", {"command": ["sleep"]}, target="node-a"), "kind"),
    ],
)
def test_a_key_belongs_to_one_request(store: Store, owner: ManagedResource, other: Effect, field: str) -> None:
    recorded = record(store, owner)
    with pytest.raises(
        EffectMismatch, match=f"^start/1/1 is already recorded with a different {field}: use a new key$"
    ):
        record(store, owner, other)
    assert find_effect(store, owner) == recorded


@pytest.mark.req("T32")
def test_an_identical_request_from_a_later_generation_reuses_the_record(store: Store, owner: ManagedResource) -> None:
    recorded = record(store, owner)
    later = store.write(lambda tx: resources.replace(tx, owner, document=a_pool(maxRestartsPerHour=1)))
    assert record(store, later) == recorded


@pytest.mark.req("T33")
def test_each_claim_counts_an_attempt_and_excludes_others(
    store: Store, owner: ManagedResource, clock: FakeClock
) -> None:
    record(store, owner)
    (first,) = claim(store, clock)
    assert (first.record.attempts, claim(store, clock)) == (1, [])
    clock.time += effects.LEASE_SECONDS
    (second,) = claim(store, clock)
    assert second.record.attempts == 2
    with pytest.raises(ClaimLost):
        store.write(lambda tx: effects.record_result(tx, first, Applied("x")))


@pytest.mark.req("T35")
@pytest.mark.parametrize(
    ("answer", "state", "ref", "error"),
    [
        (Applied("i-1"), "applied", "i-1", None),
        (Rejected("no capacity", "JOB_REJECTED_NO_CAPACITY"), "rejected", None, "no capacity"),
        (Deferred("throttled", 7.0), "pending", None, "throttled"),
        (Unknown("timed out"), "indeterminate", None, "timed out"),
    ],
)
def test_each_provider_response_maps_to_a_state(store, owner, clock, answer, state, ref, error) -> None:
    record(store, owner)
    (held,) = claim(store, clock)
    stored = store.write(lambda tx: effects.record_result(tx, held, answer))
    assert (stored.state, stored.external_ref, stored.error) == (state, ref, error)


@pytest.mark.req("T35")
def test_a_deferred_effect_waits_for_its_delay(store: Store, owner: ManagedResource, clock: FakeClock) -> None:
    record(store, owner)
    (held,) = claim(store, clock)
    store.write(lambda tx: effects.record_result(tx, held, Deferred("throttled", 7.0)))
    clock.time += 6.9
    assert claim(store, clock) == []
    clock.time += 0.2
    assert len(claim(store, clock)) == 1


@pytest.mark.req("T36", "CF4")
@pytest.mark.parametrize("final", [Applied("i-1"), Rejected("no")])
def test_final_states_never_change(store, owner, clock, final) -> None:
    record(store, owner)
    (held,) = claim(store, clock)
    stored = store.write(lambda tx: effects.record_result(tx, held, final))
    for other in (Applied("i-2"), Rejected("late"), Unknown("late"), Deferred("late", 1.0)):
        with pytest.raises(ClaimLost):
            store.write(lambda tx, other=other: effects.record_result(tx, held, other))
    clock.time += 10_000
    assert (find_effect(store, owner), claim(store, clock)) == (stored, [])


@pytest.mark.req("T36")
@pytest.mark.parametrize("final", [Applied("i-1"), Rejected("no")])
def test_a_final_state_does_not_change_even_under_a_valid_claim(store, owner, clock, final) -> None:
    """The UPDATE statement checks the state as well as the claim."""
    record(store, owner)
    (held,) = claim(store, clock)
    stored = store.write(lambda tx: effects.record_result(tx, held, final))
    claimed = {"token_hash": hashed(held.token), "expires_at": clock.time + 100.0}
    store.write(lambda tx: tx.write(update(table).values(**claimed)))
    with pytest.raises(ClaimLost):
        store.write(lambda tx: effects.record_result(tx, held, Applied("other")))
    with pytest.raises(ClaimLost):
        store.write(lambda tx: effects.release(tx, held, 1.0))
    store.write(lambda tx: effects.withdraw(tx, owner.uid, "start/1/1"))
    store.write(lambda tx: effects.make_due(tx, "node-a"))
    assert find_effect(store, owner) == stored


def test_a_long_error_message_is_truncated(store: Store, owner: ManagedResource, clock: FakeClock) -> None:
    record(store, owner)
    (held,) = claim(store, clock)
    stored = store.write(lambda tx: effects.record_result(tx, held, Rejected("x" * 9000)))
    assert (len(stored.error), stored.error[-1]) == (8193, "…")


@only_sqlite
def test_claiming_an_effect_avoids_returning_for_older_sqlite_versions(
    store: Store, owner: ManagedResource, clock: FakeClock
) -> None:
    recorded, statements = record(store, owner), []
    store.writer._connection.driver.set_trace_callback(statements.append)
    claimed = store.write(lambda tx: effects.claim_one(tx, recorded, token=clock.token, lease=10.0))
    assert (claimed.record.attempts, claimed.record.started_at) == (1, 1000.0)
    assert [text for text in statements if "RETURNING" in text] == []
    assert any(text.startswith("UPDATE effects") for text in statements)


@pytest.mark.parametrize("result", [Deferred("node-a is not connected", 60.0), Unknown("no response")])
def test_an_effect_withdrawn_during_an_attempt_skips_the_retry_delay(
    store: Store, owner: ManagedResource, clock: FakeClock, result: Deferred | Unknown
) -> None:
    record(store, owner)
    (first,) = claim(store, clock)
    store.write(lambda tx: effects.withdraw(tx, owner.uid, START.key))
    store.write(lambda tx: effects.record_result(tx, first, result))
    (second,) = claim(store, clock)
    assert second.record.cancelled
    store.write(lambda tx: effects.record_result(tx, second, result))
    assert claim(store, clock) == []


def test_an_effect_withdrawn_during_a_failed_observation_skips_the_retry_delay(
    store: Store, owner: ManagedResource, clock: FakeClock
) -> None:
    record(store, owner)
    (first,) = claim(store, clock)
    store.write(lambda tx: effects.withdraw(tx, owner.uid, START.key))
    store.write(lambda tx: effects.release(tx, first, 60.0))
    assert [again.record.cancelled for again in claim(store, clock)] == [True]


def test_an_effect_that_is_recorded_as_applied_is_never_claimed(
    store: Store, owner: ManagedResource, clock: FakeClock
) -> None:
    store.write(lambda tx: effects.record_applied(tx, owner, START, 7.0))
    (recorded,) = store.write(lambda tx: effects.list_of(tx, owner.uid))
    assert (recorded.state, recorded.created_at, recorded.request) == ("applied", 7.0, START.request)
    assert claim(store, clock) == []
