"""Event limits, deduplication, and the events of a resource's lifecycle."""

from __future__ import annotations

import pytest

from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Deferred, Effect
from rmctl.resources.records.event import AUDIT, Event
from rmctl.store import effects, events, resources
from rmctl.store.errors import TooLarge
from rmctl.store.store import Store
from tests.support.builders import POOL, a_pool
from tests.support.fake_environment import FakeClock


@pytest.mark.req("B108")
def test_an_oversized_payload_is_rejected_with_the_limit(store):
    def add_payload(letters: int) -> None:
        payload = {"x": "y" * (letters - len('{"x":""}'))}
        store.write(lambda tx: events.add(tx, Ref("pool", "p"), "u", Event("Observed", "message", payload=payload)))

    add_payload(65536)
    with pytest.raises(TooLarge, match=r"^event payload is 65537 bytes, limit is 65536$"):
        add_payload(65537)
    with store.read() as tx:
        assert [event.count for event in events.list_for(tx)] == [1]


def add(store, type_, message, severity="Normal", uid="u"):
    store.write(lambda tx: events.add(tx, Ref("pool", "p"), uid, Event(type_, message, severity)))


def listed(store, **which):
    with store.read() as tx:
        return [(event.type, event.message, event.count) for event in events.list_for(tx, **which)]


@pytest.mark.req("T55")
def test_identical_events_are_merged_and_counted(store, clock):
    """Events are identical if they have the same resource, type, severity and message."""
    for uid in ("u", "u", "other", "u"):
        clock.time += 1
        add(store, "JobUpdated", "exit 1", uid=uid)
    add(store, "JobUpdated", "exit 1", "Warning")
    with store.read() as tx:
        (warned, merged) = events.list_for(tx, uid="u")
    assert (merged.count, merged.first_at, merged.last_at) == (3, 1001.0, 1004.0)
    assert (warned.count, listed(store, uid="other")) == (1, [("JobUpdated", "exit 1", 1)])


@pytest.mark.req("T55")
def test_a_warning_is_not_evicted_by_normal_events(store):
    add(store, "JobDropped", "restart ceiling", "Warning")
    for number in range(3 * events.KEEP_NORMAL):
        add(store, "JobUpdated", f"{number}")
    retained = listed(store, uid="u", limit=1000)
    newest = [
        ("JobUpdated", f"{number}", 1) for number in reversed(range(2 * events.KEEP_NORMAL, 3 * events.KEEP_NORMAL))
    ]
    assert retained == [*newest, ("JobDropped", "restart ceiling", 1)]


def test_audit_events_are_not_evicted_by_others(store):
    add(store, AUDIT, "ana created generation 1")
    for number in range(3 * events.KEEP_NORMAL):
        add(store, "JobUpdated", f"{number}")
    assert listed(store, uid="u", limit=1000)[-1] == (AUDIT, "ana created generation 1", 1)
    store.write(
        lambda tx: [events.add(tx, Ref("pool", "p"), "u", Event(AUDIT, f"{n}")) for n in range(events.KEEP_AUDIT)]
    )
    audited = [message for type_, message, _ in listed(store, uid="u", limit=5000) if type_ == AUDIT]
    assert audited == [f"{number}" for number in range(events.KEEP_AUDIT - 1, -1, -1)]


def test_events_are_listed_newest_first_and_a_hundred_by_default(store, clock):
    for number in range(120):
        clock.time += 1
        add(store, "JobUpdated", "x", uid=f"u-{number}")
    with store.read() as tx:
        uids = [event.uid for event in events.list_for(tx)]
    assert uids == [f"u-{number}" for number in range(119, 19, -1)]


START = Effect("StartJob", "start/1/1", "agents", {"x": 1}, target="node-a")


def history_of(store: Store, uid: str) -> list[tuple[str, str]]:
    """Returns a resource's events, oldest first."""
    with store.read() as tx:
        return [(event.type, event.message) for event in reversed(events.list_for(tx, uid=uid))]


@pytest.mark.req("T3", "T55")
def test_lifecycle_events_are_recorded_from_creation_to_deletion(store: Store, clock: FakeClock) -> None:
    """An unchanged spec, a label change and a repeated deletion request record no event."""
    pool = store.write(lambda tx: resources.create(tx, POOL, a_pool(), finalizers=("test/cleanup",)))
    for write in (
        lambda tx, current: resources.replace(tx, current, document=a_pool()),
        lambda tx, current: resources.replace(tx, current, labels={"a": "b"}),
        lambda tx, current: resources.replace(tx, current, document=a_pool(maxRestartsPerHour=1)),
        resources.request_deletion,
        resources.request_deletion,
        resources.drop_finalizers,
    ):
        clock.time += 1
        store.write(lambda tx, write=write: write(tx, resources.get(tx, POOL)))
    assert history_of(store, pool.uid) == [
        ("ResourceCreated", "created"),
        ("SpecChanged", "generation 2"),
        ("DeletionRequested", "deletion requested"),
        ("ResourceDeleted", "deleted"),
    ]


@pytest.mark.req("T55")
def test_a_forced_deletion_has_the_same_events(store: Store) -> None:
    pool = store.write(lambda tx: resources.create(tx, POOL, a_pool(), finalizers=("test/cleanup",)))
    store.write(lambda tx: resources.drop_finalizers(tx, pool))
    assert [type_ for type_, _ in history_of(store, pool.uid)] == [
        "ResourceCreated",
        "DeletionRequested",
        "ResourceDeleted",
    ]


@pytest.mark.req("T32", "T55")
def test_an_effect_has_one_event_however_often_it_is_requested(store: Store, clock: FakeClock) -> None:
    owner = store.write(lambda tx: resources.create(tx, Ref("pool", "p"), a_pool()))
    for _ in range(3):
        store.write(lambda tx: effects.record(tx, owner, START))
    (claim,) = store.write(lambda tx: effects.claim(tx, "agents", limit=5, token=clock.token))
    store.write(lambda tx: effects.record_result(tx, claim, Deferred("throttled", 1.0)))
    assert history_of(store, owner.uid)[1:] == [("EffectPending", "StartJob start/1/1 on node-a")]
