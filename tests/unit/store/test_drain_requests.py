"""A node has one drain: a second request tightens it, and an uncordon cancels it in one transaction."""

from __future__ import annotations

import pytest

from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.uncordoning import uncordon
from rmctl.controllers.fleet import drains
from rmctl.controllers.registry import WATCHES
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import DRAINING
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.store import Store
from tests.support.builders import POOL, a_pool

DRAIN = Ref("drain", "m1")


@pytest.fixture
def store(tmp_path, clock):
    opened = Store.open(tmp_path, clock, WATCHES)
    opened.write(lambda tx: resources.create(tx, POOL, a_pool()))
    opened.write(lambda tx: resources.create(tx, Ref("node", "m1"), {"pool": POOL.name}))
    yield opened
    opened.close()


def blocks(store):
    with store.read() as tx:
        return [(row.reason, row.cause) for row in ledger.block_rows(tx, "m1")]


def set_drain_status(store, **status):
    """Sets the drain's status as its controller would."""

    def write(tx):
        drain = resources.get(tx, DRAIN)
        resources.replace_status(tx, drain, drain.status.model_copy(update=status))

    store.write(write)


@pytest.mark.req("F249")
def test_creating_a_drain_cordons_its_node_in_the_same_transaction(store):
    store.write(lambda tx: resources.create(tx, DRAIN, {"node": "m1"}))
    assert blocks(store) == [("draining", "drain/m1")]


@pytest.mark.req("F270")
def test_a_second_request_returns_the_active_drain(store):
    first = store.write(lambda tx: drains.request(tx, "m1", {"timeoutMs": 60_000}))
    again = store.write(lambda tx: drains.request(tx, "m1", {"timeoutMs": 90_000}))
    assert (first.outcome, again.outcome, again.drain.uid) == ("created", "unchanged", first.drain.uid)
    assert again.drain.spec.timeout_ms == 60_000


@pytest.mark.req("F292", "F293", "FA25", "FA26")
def test_a_request_only_ever_makes_a_drain_stricter(store, clock):
    first = store.write(lambda tx: drains.request(tx, "m1", {"timeoutMs": 600_000}))
    clock.time += 100.0
    urgent = {"timeoutMs": 90_000, "force": True, "reason": "reclaimed"}
    sooner = store.write(lambda tx: drains.request(tx, "m1", urgent))
    assert (sooner.outcome, sooner.drain.uid) == ("tightened", first.drain.uid)
    assert (sooner.drain.spec.timeout_ms, sooner.drain.spec.force) == (190_000, True)
    later = store.write(lambda tx: drains.request(tx, "m1", {"timeoutMs": 600_000}))
    assert (later.outcome, later.drain.spec) == ("unchanged", sooner.drain.spec)


@pytest.mark.parametrize("status", [{"phase": "done"}, {"phase": "partial"}, {"phase": "failed"}])
def test_a_finished_drain_is_replaced(store, status):
    first = store.write(lambda tx: drains.request(tx, "m1", {})).drain
    set_drain_status(store, **status)
    second = store.write(lambda tx: drains.request(tx, "m1", {}))
    assert (second.outcome, second.drain.uid != first.uid) == ("created", True)
    assert blocks(store) == [("draining", "drain/m1")]


@pytest.mark.req("F271")
def test_uncordoning_a_node_cancels_its_drain_and_its_interruption(store):
    store.write(lambda tx: drains.request(tx, "m1", {}))
    store.write(lambda tx: resources.create(tx, Ref("interruption", "m1"), {"node": "m1"}))
    store.write(lambda tx: ledger.block(tx, "m1", DRAINING, "interruption/m1"))
    store.write(lambda tx: drains.reopen(tx, "m1", "ana opened it"))
    assert blocks(store) == []
    with store.read() as tx:
        assert resources.get(tx, DRAIN).spec.cancel.reason == "ana opened it"
        assert resources.get(tx, Ref("interruption", "m1")).status.outcome == "withdrawn"


@pytest.mark.req("F247")
def test_uncordon_clears_the_cordon_and_its_reason_and_is_idempotent(store):
    def cordon(tx):
        node = resources.get(tx, Ref("node", "m1"))
        resources.replace(tx, node, document={**node.document, "cordoned": True, "cordonReason": "disk"})

    store.write(cordon)
    outcomes = [
        store.write(lambda tx: uncordon(tx, "m1", WriteOptions("test"), "ana", abort_moves=False))["outcome"]
        for _ in range(2)
    ]
    assert outcomes == ["uncordoned", "unchanged"]
    with store.read() as tx:
        assert resources.get(tx, Ref("node", "m1")).document == {"pool": "local"}
    assert blocks(store) == []


def test_a_cancelled_drain_is_replaced(store):
    first = store.write(lambda tx: drains.request(tx, "m1", {})).drain
    store.write(lambda tx: drains.reopen(tx, "m1", ""))
    second = store.write(lambda tx: drains.request(tx, "m1", {}))
    assert (second.outcome, second.drain.uid != first.uid) == ("created", True)
