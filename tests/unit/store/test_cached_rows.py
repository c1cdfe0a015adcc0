"""The writer's row cache matches the database after every write and every rollback."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance, Inventory, NodeFacts
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.effect import Applied, Effect
from rmctl.store import effects, nodes, resources
from rmctl.store.capacity import ledger, preemption
from rmctl.store.db.cache import Cache
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store
from tests.support.builders import POOL, a_bundle, a_job_entry, a_job_spec, a_pool
from tests.support.cached_rows import stale_rows
from tests.support.stores import only_sqlite

BUNDLE, JOB = Ref("bundle", "b", "default"), Ref("job", "b.primary.web", "default")


class Rollback(Exception):
    pass


def _create(tx: Tx) -> None:
    resources.create(tx, POOL, a_pool())
    owner = resources.create(tx, BUNDLE, a_bundle(a_job_entry()))
    labels = {"rmctl/bundle": "b", "tier": "x"}
    resources.create(tx, JOB, a_job_spec(), labels=labels, owner=owner.uid, finalizers=("rmctl/instance",))
    ledger.set_capacity(tx, "n", "local", {"vcpu": (4000, 4000)})
    nodes.put_facts(tx, NodeFacts("n", "boot", Inventory(4000, 4, 100), tx.now, 0, connected=True))


def _job(tx: Tx) -> resources.AnyResource:
    return resources.get(tx, JOB)


def _claim(tx: Tx) -> Allocation:
    return Allocation("a", _job(tx).uid, JOB, "i", "local", "n", 1000, ends_at=tx.now)


def _instance(tx: Tx, number: int = 1) -> Instance:
    return Instance(_job(tx).uid, f"i{number}", "primary", "n", number, "ready", started_at=1.0, ready_at=2.0, job="b")


def _apply_effect(tx: Tx) -> None:
    (claim,) = effects.claim(tx, "agents", limit=5, token=lambda: "t")
    effects.record_result(tx, claim, Applied("i"))


STEPS: tuple[Callable[[Tx], object], ...] = (
    _create,
    lambda tx: ledger.reserve(tx, _claim(tx)),
    lambda tx: effects.record(tx, _job(tx), Effect("StartJob", "start/1/1", "agents", {"instance": "i"}, target="n")),
    lambda tx: effects.record(tx, _job(tx), Effect("PullImage", "pull/1/n", "agents", {"image": "i"}, target="n")),
    lambda tx: effects.withdraw(tx, _job(tx).uid, "pull/1/n"),
    _apply_effect,
    lambda tx: nodes.put_instance(tx, _instance(tx, 2)),
    lambda tx: nodes.put_instance(tx, _instance(tx, 1)),
    lambda tx: nodes.put_instance(tx, replace(_instance(tx, 1), state="exited", code=1)),
    lambda tx: nodes.set_report_seq(tx, "n", 7),
    lambda tx: nodes.heartbeat(tx, "n"),
    lambda tx: preemption.absorb(tx, "other", ["a"]),
    lambda tx: resources.replace(tx, _job(tx), labels={"rmctl/bundle": "b", "tier": "y"}),
    lambda tx: ledger.release(tx, "a"),
    lambda tx: nodes.drop_instances(tx, _job(tx).uid),
    lambda tx: resources.drop_finalizers(tx, _job(tx)),
    lambda tx: resources.request_deletion(tx, resources.get(tx, BUNDLE)),
)


def _read_all(tx: Tx) -> None:
    """Populates the cache by reading the rows that a reconcile would read."""
    nodes.facts(tx, "n")
    for kind, key, value in (("job", "rmctl/bundle", "b"), ("job", "tier", "x"), ("job", "tier", "y")):
        resources.labelled(tx, kind, key, value)
    for ref in (BUNDLE, JOB):
        resource = resources.find(tx, ref)
        if resource is not None:
            resources.children(tx, resource.uid)
            effects.list_of(tx, resource.uid)
            ledger.list_allocations(tx, uid=resource.uid)
            nodes.list_instances(tx, uid=resource.uid)


def _stale(store: Store) -> list[str]:
    with store.read() as tx:
        return list(stale_rows(tx, store))


def test_cached_rows_match_stored_rows_after_each_change(store: Store) -> None:
    """Each change is first applied, read back and rolled back."""
    for number, step in enumerate(STEPS):

        def undone(tx: Tx, step: Callable[[Tx], object] = step) -> None:
            step(tx)
            _read_all(tx)
            raise Rollback

        def change(tx: Tx, undone: Callable[[Tx], None] = undone, step: Callable[[Tx], object] = step) -> None:
            with pytest.raises(Rollback):
                tx.attempt(undone)
            step(tx)
            _read_all(tx)

        with pytest.raises(Rollback):
            store.write(undone)
        assert (number, _stale(store)) == (number, [])
        store.write(change)
        assert (number, _stale(store)) == (number, [])


@only_sqlite
def test_an_active_job_is_read_without_queries(store: Store) -> None:
    store.write(_create)
    store.write(_read_all)
    statements: list[str] = []
    store.writer._connection.driver.set_trace_callback(statements.append)
    store.write(_read_all)
    assert [text for text in statements if text.startswith("SELECT")] == []


def test_the_oldest_lists_are_evicted_when_the_cache_is_full() -> None:
    rows = Cache(capacity=2)
    for owner in "abc":
        rows.put_list("effects", owner, ())
    assert [rows.find_list("effects", owner) for owner in "abc"] == [None, (), ()]
