"""The first claim on a spare takes it, in the same transaction."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from rmctl.controllers.cloud.launch_limits import machine_image
from rmctl.controllers.fleet.changes import Release, RequestDrain, RequireUnconsumed, Reserve, TagSpare
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.decision import Decision
from rmctl.placement import Spare
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.store import queue, resources
from rmctl.store.capacity import ledger, machines
from rmctl.store.errors import InsufficientCapacity
from rmctl.store.store import Store
from tests.support.builders import POOL, a_pool
from tests.support.decisions import machines_of
from tests.support.fake_environment import FakeClock
from tests.support.queue_keys import commit_decision
from tests.support.spare_stage import SpareStage

NODE, SPARES = Ref("node", "m1"), Ref("spare-pool", POOL.name)
CLAIM = Allocation("u.1.1", "u", Ref("job", "ch.primary.web", "default"), "u.1.1", POOL.name, "m1", 1000)


@pytest.fixture
def store(tmp_path) -> Iterator[Store]:
    """A store with a pool, one spare and an empty queue."""
    store = Store.open(tmp_path, FakeClock(), WATCHES)
    store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    spare = {"warmFor": ["encode"], "reservedFor": ["encode"]}
    store.write(lambda tx: resources.create(tx, NODE, {"pool": POOL.name, "provider": "aws", "spare": spare}))
    store.write(lambda tx: ledger.set_capacity(tx, "m1", POOL.name, {"vcpu": (4000, 4000)}))
    yield store
    store.close()


def decide(store: Store, decision: Decision) -> None:
    """Commits a decision for the pool."""
    store.write(lambda tx: commit_decision(tx, resources.get(tx, POOL), decision))


def node(store: Store):
    with store.read() as tx:
        return resources.get(tx, NODE)


def test_placement_treats_a_launched_spare_as_a_spare_immediately(store):
    """Otherwise a job that avoids spares could be placed on it before the node's first reconcile."""
    stage = SpareStage({"targetCount": 1, "reservedFor": ["encode"], "exclusive": True})
    fleet = Fleet(store)
    fleet.hydrate()
    (machine,) = machines_of(stage.run())
    store.write(lambda tx: machines.record_launch(tx, machine))
    image = machine_image(fleet.nodes.by_name[machine.node].spec.instance)
    assert fleet.view.node(machine.node).spare == Spare(("encode",), exclusive=True, machine_image=image)


@pytest.mark.req("F192", "F243", "FA36")
def test_a_claim_consumes_a_spare_even_if_released_before_a_reconcile(store):
    assert node(store).is_spare
    decide(store, Decision(ledger_changes=(Reserve(CLAIM),)))
    with store.read() as tx:
        assert SPARES in {Ref(row.kind, row.name, row.project) for row in queue.list_all(tx)}
    decide(store, Decision(ledger_changes=(Release(CLAIM.id),)))
    assert not node(store).is_spare


@pytest.mark.req("F229")
def test_a_concurrently_consumed_spare_is_not_terminated(store):
    termination = Decision(changes=(RequestDrain("m1", {}),), guards=(RequireUnconsumed("m1"),))
    decide(store, Decision(ledger_changes=(Reserve(CLAIM),)))
    with pytest.raises(InsufficientCapacity):
        decide(store, termination)
    decide(store, Decision(ledger_changes=(Release(CLAIM.id),)))
    with pytest.raises(InsufficientCapacity, match="has run a job"):
        decide(store, termination)
    with store.read() as tx:
        assert not resources.contains(tx, Ref("drain", "m1"))


@pytest.mark.req("F232")
def test_only_the_given_fields_of_a_spare_are_changed(store):
    decide(store, Decision(changes=(TagSpare("m1", {"warmFor": ["mux"]}),)))
    assert node(store).document["spare"] == {"warmFor": ["mux"], "reservedFor": ["encode"]}
    decide(store, Decision(changes=(TagSpare("m1", None),)))
    assert "spare" not in node(store).document
    decide(store, Decision(changes=(TagSpare("m1", {"warmFor": ["mux"]}),)))
    assert "spare" not in node(store).document
