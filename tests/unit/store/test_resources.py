"""Resources: versions, generations, compare-and-swap and deletion."""

from __future__ import annotations

import math
from dataclasses import replace as with_

import pytest

from rmctl.resources import conditions
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.pool import PoolStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Effect, Rejected
from rmctl.resources.records.event import Event
from rmctl.store import changes, effects, events, queue, resources
from rmctl.store.db.tables import resources as table
from rmctl.store.errors import BeingDeleted, ClaimLost, Conflict, Corrupt, NotFound, ReadOnly, TooLarge
from rmctl.store.specs import generations
from rmctl.store.store import Store
from tests.support.builders import POOL, a_bundle, a_job_entry, a_pool
from tests.support.fake_environment import FakeClock
from tests.support.queue_keys import lease_ready


def create(store: Store, ref: Ref = POOL, **more: object):
    document = a_pool() if ref.kind == "pool" else a_bundle() if ref.kind == "bundle" else {}
    return store.write(lambda tx: resources.create(tx, ref, document, **more))


def read(store: Store, ref: Ref = POOL):
    with store.read() as tx:
        return resources.find(tx, ref)


def head(store: Store) -> int:
    with store.read() as tx:
        return changes.head(tx)


def queued(store: Store) -> list[tuple[str, int]]:
    with store.read() as tx:
        return [(row.name, row.wakes) for row in queue.list_all(tx)]


@pytest.mark.req("T1", "CR1")
def test_a_new_resource_has_version_generation_and_one_queue_row(store: Store) -> None:
    pool = create(store)
    assert (
        pool.resource_version >= 1,
        pool.generation,
        pool.finalizers,
        pool.status.observed_generation,
        pool.status.conditions,
    ) == (
        True,
        1,
        (),
        0,
        (),
    )
    assert queued(store) == [("local", 1)]
    assert read(store) == pool


@pytest.mark.req("T2")
def test_a_recreated_resource_has_a_new_uid_and_inherits_no_effects(store: Store) -> None:
    first = create(store)
    store.write(lambda tx: effects.record(tx, first, Effect("StartJob", "start/1/1", "agents", {})))
    claim = store.write(lambda tx: effects.claim(tx, "agents", limit=1, token=lambda: "t"))[0]
    store.write(lambda tx: effects.record_result(tx, claim, Rejected("no")))
    assert store.write(lambda tx: resources.request_deletion(tx, first)) is None
    second = create(store)
    assert second.uid != first.uid
    with store.read() as tx:
        assert effects.list_of(tx, second.uid) == ()
        assert [e.key for e in effects.list_of(tx, first.uid)] == ["start/1/1"]


@pytest.mark.req("T2")
def test_a_recreated_resource_inherits_no_claims_errors_or_children(store: Store, clock: FakeClock) -> None:
    """A reconcile of the deleted resource cannot commit, even if its claim has not expired."""
    first = create(store, finalizers=("x",))
    child = create(store, Ref("template", "t", "default"), owner=first.uid, finalizers=("x",))
    held = [claim for claim in store.write(lambda tx: take(tx, clock)) if claim.ref == POOL]
    store.write(lambda tx: queue.fail(tx, held[0], 1.0))
    clock.time += 1.0
    (held,) = store.write(lambda tx: take(tx, clock))
    store.write(lambda tx: resources.drop_finalizers(tx, child))
    store.write(lambda tx: resources.drop_finalizers(tx, read(store)))
    second = create(store)
    with store.read() as tx:
        (row,) = queue.list_all(tx)
        assert (row.errors, row.wakes, row.expires_at, resources.children(tx, second.uid)) == (0, 1, None, ())
    with pytest.raises(ClaimLost):
        store.write(lambda tx: queue.settle(tx, held))
    assert queued(store) == [("local", 1)]


def take(tx, clock: FakeClock):
    return list(queue.claim(tx, queue.MAIN, 9, float, lease=queue.Lease(clock.token)))


@pytest.mark.req("CR4")
@pytest.mark.parametrize("value", [math.nan, math.inf, {1, 2}, b"bytes", object()])
def test_a_spec_that_is_not_json_is_rejected(store: Store, value: object) -> None:
    ref = Ref("bundle", "b", "default")
    bundle = create(store, ref)
    before = head(store), queued(store)
    bad = a_bundle(a_job_entry(parameters={"deep": [{"x": value}]}))
    for write in (
        lambda tx: resources.create(tx, Ref("bundle", "other", "default"), bad),
        lambda tx: resources.replace(tx, bundle, document=bad),
    ):
        with pytest.raises(ValueError, match=r"\S"):
            store.write(write)
    assert (head(store), queued(store), read(store, ref)) == (*before, bundle)


@pytest.mark.req("T3", "CR3")
def test_an_equal_spec_writes_nothing(store: Store) -> None:
    pool = create(store)
    before = (head(store), queued(store))
    again = store.write(lambda tx: resources.replace(tx, pool, document=dict(reversed(list(a_pool().items())))))
    assert again is pool
    assert (head(store), queued(store)) == before


@pytest.mark.req("T4", "CR3")
def test_a_spec_change_increments_the_generation_and_enqueues_the_key(store: Store) -> None:
    pool = create(store)
    changed = store.write(lambda tx: resources.replace(tx, pool, document=a_pool(maxRestartsPerHour=1)))
    assert (changed.generation, changed.resource_version > pool.resource_version) == (2, True)
    assert queued(store) == [("local", 2)]


@pytest.mark.req("T5")
def test_a_write_with_a_stale_version_is_a_conflict(store: Store) -> None:
    pool = create(store)
    store.write(lambda tx: resources.replace_status(tx, pool, PoolStatus(node_count=1)))
    with pytest.raises(Conflict):
        store.write(lambda tx: resources.replace_status(tx, pool, PoolStatus(node_count=2)))
    assert read(store).status.node_count == 1


@pytest.mark.req("T5")
def test_an_identical_status_is_not_written(store: Store) -> None:
    pool = create(store)
    status = PoolStatus(conditions=(condition("Ready", True, "HasCapacity", "fine"),))
    once = store.write(lambda tx: resources.replace_status(tx, pool, status))
    before = head(store)
    again = store.write(lambda tx: resources.replace_status(tx, once, status))
    assert (again.resource_version, head(store)) == (once.resource_version, before)


@pytest.mark.req("T6")
def test_claims_leases_and_events_do_not_change_the_version(store: Store, clock: FakeClock) -> None:
    pool = create(store)
    before = head(store)
    claim = store.write(lambda tx: lease_ready(tx, limit=1))[0]
    store.write(lambda tx: queue.renew(tx, claim))
    store.write(lambda tx: queue.settle(tx, claim))
    assert head(store) == before
    store.write(lambda tx: events.add(tx, POOL, pool.uid, Event("PlacementFailed", "told")))
    assert read(store) == pool
    store.write(lambda tx: resources.replace_status(tx, pool, PoolStatus(node_count=1)))


@pytest.mark.req("T6")
def test_a_write_sets_the_resource_version_to_the_latest_revision(store: Store) -> None:
    pool = create(store)
    labelled = store.write(lambda tx: resources.replace(tx, pool, labels={"a": "b"}))
    assert labelled.resource_version == head(store) > pool.resource_version


@pytest.mark.req("T8", "CC1")
def test_the_transition_time_changes_only_with_the_condition_status(store: Store, clock: FakeClock) -> None:
    pool = create(store)
    first = store.write(
        lambda tx: resources.replace_status(tx, pool, PoolStatus(conditions=(condition("Ready", True, "A"),)))
    )
    clock.time += 10
    second = store.write(
        lambda tx: resources.replace_status(tx, first, PoolStatus(conditions=(condition("Ready", True, "B"),)))
    )
    clock.time += 10
    third = store.write(
        lambda tx: resources.replace_status(tx, second, PoolStatus(conditions=(condition("Ready", None, "C"),)))
    )
    times = [conditions.find(r.status.conditions, "Ready").last_transition_time for r in (first, second, third)]
    assert times == [1000.0, 1000.0, 1020.0]


@pytest.mark.req("T8")
def test_a_duplicate_or_incomplete_condition_is_rejected(store: Store) -> None:
    pool = create(store)
    twice = PoolStatus(conditions=(condition("Ready", True, "A"), condition("Ready", False, "B")))
    reasonless = PoolStatus(conditions=(condition("Ready", True, ""),))
    nameless = PoolStatus(conditions=(condition("", True, "A"),))
    for status, named in ((twice, "Ready"), (reasonless, "Ready"), (nameless, "no type")):
        with pytest.raises(ValueError, match=rf"condition \(?{named}\)?: "):
            store.write(lambda tx, status=status: resources.replace_status(tx, pool, status))
    assert read(store) == pool


@pytest.mark.req("T11", "CR7", "CR13")
def test_finalizers_delay_a_deletion(store: Store, clock: FakeClock) -> None:
    pool = create(store, finalizers=("example/cleanup",))
    deleting = store.write(lambda tx: resources.request_deletion(tx, pool))
    clock.time += 5
    before = head(store), queued(store)
    again = store.write(lambda tx: resources.request_deletion(tx, read(store)))
    assert (deleting.deletion_timestamp, again, head(store), queued(store)) == (1000.0, deleting, *before)
    freed = store.write(lambda tx: resources.replace_status(tx, again, again.status, finalizers=()))
    assert store.write(lambda tx: resources.remove_if_free(tx, freed)) is True
    assert read(store) is None


@pytest.mark.req("T11")
def test_finalizers_cannot_be_added_during_a_deletion(store: Store) -> None:
    pool = create(store, finalizers=("a", "b"))
    deleting = store.write(lambda tx: resources.request_deletion(tx, pool))
    fewer = store.write(lambda tx: resources.replace_status(tx, deleting, deleting.status, finalizers=("late", "b")))
    assert (fewer.finalizers, read(store).finalizers) == (("b",), ("b",))


def test_the_final_status_is_part_of_the_removal(store: Store) -> None:
    pool = create(store, finalizers=("a",))
    ready, gone = (PoolStatus(conditions=(condition("Ready", truth, "Why"),)) for truth in (True, False))
    pool = store.write(lambda tx: resources.replace_status(tx, pool, ready))
    deleting, before = store.write(lambda tx: resources.request_deletion(tx, pool)), head(store)
    with pytest.raises(Conflict):
        store.write(lambda tx: resources.finalize(tx, pool, gone))
    assert store.write(lambda tx: resources.finalize(tx, deleting, gone)) is True
    with store.read() as tx:
        (change,), (generation,) = changes.since(tx, before, kind="pool"), generations.of(tx, pool.uid)
    assert (change.type, change.document["status"]["conditions"][0]["status"]) == ("DELETED", "False")
    assert ("finalizers" in change.document["metadata"], generation.ready_at, read(store)) == (False, 1000.0, None)


def test_a_resource_with_a_child_is_not_finalized(store: Store) -> None:
    pool = create(store, finalizers=("a",))
    create(store, Ref("template", "t", "default"), owner=pool.uid)
    deleting, before = store.write(lambda tx: resources.request_deletion(tx, pool)), head(store)
    assert (store.write(lambda tx: resources.finalize(tx, deleting, None)), head(store)) == (False, before)


def test_one_transaction_creates_deletes_and_recreates_a_labelled_resource_without_a_retry(store: Store) -> None:
    ref, attempts = Ref("migration", "m", "default"), []

    def write(tx) -> None:
        attempts.append(tx)
        resources.request_deletion(tx, resources.create(tx, ref, {"job": "b/primary/j"}, labels={"old": "1"}))
        resources.create(tx, ref, {"job": "b/primary/j"}, labels={"new": "1"})

    store.write(write)
    with store.read() as tx:
        labelled = [len(resources.labelled(tx, "migration", key, "1")) for key in ("old", "new")]
    assert (len(attempts), labelled) == (1, [0, 1])


@pytest.mark.req("CR6")
def test_finalizers_are_deduplicated(store: Store) -> None:
    pool = create(store, finalizers=("b", "a", "b"))
    more = store.write(lambda tx: resources.replace_status(tx, pool, pool.status, finalizers=("b", "a", "c", "a")))
    assert (pool.finalizers, more.finalizers, read(store).finalizers) == (("b", "a"), *[("b", "a", "c")] * 2)


@pytest.mark.req("T11", "CR12")
def test_a_resource_without_finalizers_is_deleted_immediately(store: Store) -> None:
    pool = create(store)
    assert store.write(lambda tx: resources.request_deletion(tx, pool)) is None
    assert (read(store), queued(store)) == (None, [])


@pytest.mark.req("T13")
def test_an_owner_is_deleted_after_its_last_child(store: Store) -> None:
    owner = create(store, Ref("bundle", "b", "default"))
    child = create(store, Ref("template", "t", "default"), owner=owner.uid, finalizers=("x",))
    assert store.write(lambda tx: resources.request_deletion(tx, owner)) is not None
    store.write(lambda tx: resources.request_deletion(tx, child))
    freed = store.write(lambda tx: resources.replace_status(tx, read(store, child.ref), child.status, finalizers=()))
    store.write(lambda tx: resources.remove_if_free(tx, freed))
    assert (read(store, child.ref), read(store, owner.ref)) == (None, None)


@pytest.mark.req("T12")
def test_a_spec_change_during_deletion_is_rejected(store: Store) -> None:
    pool = create(store, finalizers=("x",))
    deleting = store.write(lambda tx: resources.request_deletion(tx, pool))
    with pytest.raises(BeingDeleted, match=r"is being deleted \(since"):
        store.write(lambda tx: resources.replace(tx, deleting, document=a_pool(maxRestartsPerHour=1)))
    assert read(store) == deleting


@pytest.mark.req("T15", "CR8")
def test_a_snapshot_rejects_writes(store: Store) -> None:
    pool = create(store)
    with store.read() as tx:
        assert resources.get(tx, POOL) == pool
        assert resources.by_uid(tx, pool.uid) == pool
        assert resources.list_all(tx, "pool") == (pool,)
        writes = (
            lambda: resources.create(tx, Ref("pool", "other"), a_pool()),
            lambda: resources.replace(tx, pool, labels={"a": "b"}),
            lambda: resources.replace_status(tx, pool, PoolStatus(node_count=3)),
            lambda: resources.request_deletion(tx, pool),
            lambda: queue.enqueue(tx, POOL),
        )
        for write in writes:
            with pytest.raises((ReadOnly, TypeError)):
                write()
    assert read(store) == pool


@pytest.mark.req("CR6")
def test_resources_are_found_by_kind_uid_and_label(store: Store) -> None:
    b, a = create(store, Ref("pool", "b")), create(store, Ref("pool", "a"), labels={"team": "x"})
    with store.read() as tx:
        assert resources.list_all(tx, "pool") == (a, b)
        assert resources.by_uid(tx, b.uid) == b
        assert resources.labelled(tx, "pool", "team", "x") == (a,)
        with pytest.raises(NotFound):
            resources.get(tx, Ref("pool", "c"))


@pytest.mark.req("CR10")
def test_projects_do_not_see_each_other(store: Store) -> None:
    ours = create(store, Ref("bundle", "b", "ours"))
    theirs = create(store, Ref("bundle", "b", "theirs"))
    with store.read() as tx:
        assert resources.list_all(tx, "bundle", "ours") == (ours,)
        assert resources.list_all(tx, "bundle", "theirs") == (theirs,)
        assert resources.list_all(tx, "bundle", "unknown") == ()


@pytest.mark.req("B17")
def test_a_spec_is_limited_to_exactly_one_mebibyte(store: Store) -> None:
    bundle = a_bundle()
    bundle["jobs"][0]["parameters"] = {"x": ""}
    from rmctl.resources.canonical_json import size

    bundle["jobs"][0]["parameters"]["x"] = "a" * (1024 * 1024 - size(bundle))
    ref = Ref("bundle", "big", "default")
    store.write(lambda tx: resources.create(tx, ref, bundle))
    larger = {
        **bundle,
        "jobs": [{**bundle["jobs"][0], "parameters": {"x": bundle["jobs"][0]["parameters"]["x"] + "a"}}],
    }
    with pytest.raises(TooLarge, match=r"spec is 1048577 bytes, limit is 1048576 \(1 MiB\)"):
        store.write(lambda tx: resources.replace(tx, read(store, ref), document=larger))


@pytest.mark.req("B114")
def test_a_flipped_bit_in_a_stored_spec_is_detected(store: Store) -> None:
    create(store)
    store.write(lambda tx: tx.write(table.update().values(spec=table.c.spec + " ")))
    with pytest.raises(Corrupt, match="pool/local"):
        read(store)


def test_a_watch_from_a_revision_sees_every_later_write_in_order(store: Store) -> None:
    pool = create(store)
    changed = store.write(lambda tx: resources.replace(tx, pool, labels={"a": "b"}))
    store.write(lambda tx: resources.request_deletion(tx, changed))
    with store.read() as tx:
        seen = [(c.type, c.document["metadata"]["resourceVersion"]) for c in changes.since(tx, 0, kind="pool")]
    assert [type_ for type_, _ in seen] == ["ADDED", "MODIFIED", "MODIFIED", "DELETED"]
    assert seen == sorted(seen, key=lambda change: int(change[1]))


def test_a_version_that_was_never_read_is_a_conflict(store: Store) -> None:
    pool = create(store)
    with pytest.raises(Conflict, match="have 99, now"):
        store.write(lambda tx: resources.replace(tx, with_(pool, resource_version=99), labels={"a": "b"}))
