"""An instance with jobs is never terminated: the commit checks for claims made since the decision."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.api.http.problems import Problem
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.uncordoning import uncordon
from rmctl.controllers.fleet import drains
from rmctl.controllers.kinds.node.controller import NodeController
from rmctl.controllers.kinds.node.view import ObservedNode
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.decision import Facts
from rmctl.resources.kinds.node import NodeStatus, Terminate
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.store import effects, resources
from rmctl.store.capacity import ledger
from rmctl.store.errors import Conflict, InsufficientCapacity
from rmctl.store.store import Store
from tests.support.builders import POOL, a_pool
from tests.support.controllers_node import an_allocation, facts
from tests.support.fake_environment import FakeClock
from tests.support.queue_keys import commit_decision

NODE = Ref("node", "m1")
STARTED = NodeStatus(provider_id="eu/i-1")


@pytest.mark.req("F98")
def test_a_concurrently_placed_job_prevents_terminating_a_single_use_instance(tmp_path):
    store = Store.open(tmp_path, FakeClock(), WATCHES)
    store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    used = NodeStatus(single_use="ch/primary/encode", provider_id="eu/i-1")
    node = store.write(lambda tx: resources.create(tx, NODE, {"pool": POOL.name, "provider": "aws"}, status=used))
    store.write(lambda tx: ledger.set_capacity(tx, "m1", POOL.name, {"vcpu": (4000, 4000)}))
    decision = NodeController().decide(node, ObservedNode(facts=facts()), Facts(1_000_000.0))
    late = Allocation("u.1.1", "u", Ref("job", "ch.primary.web", "default"), "u.1.1", POOL.name, "m1", 1000)

    store.write(lambda tx: ledger.reserve(tx, late))
    with pytest.raises(InsufficientCapacity):
        store.write(lambda tx: commit_decision(tx, node, decision))
    with store.read() as tx:
        assert effects.list_of(tx, node.uid) == ()
    store.write(lambda tx: ledger.release(tx, late.id))
    store.write(lambda tx: commit_decision(tx, node, decision))
    with store.read() as tx:
        assert [effect.kind for effect in effects.list_of(tx, node.uid)] == ["TerminateMachine"]
    store.close()


@pytest.mark.req("F271")
def test_an_uncordon_wins_the_race_against_termination(tmp_path):
    store = Store.open(tmp_path, FakeClock(), WATCHES)
    store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    node = store.write(lambda tx: resources.create(tx, NODE, {"pool": POOL.name, "provider": "aws"}, status=STARTED))
    drain = store.write(lambda tx: drains.request(tx, "m1", {})).drain
    ready = drain.status.model_copy(update={"phase": "terminating"})
    drain = store.write(lambda tx: resources.replace_status(tx, drain, ready))
    decision = NodeController().decide(node, ObservedNode(facts=facts(), drain=drain), Facts(1_000_000.0))
    assert [effect.kind for effect in decision.effects] == ["TerminateMachine"]

    store.write(lambda tx: uncordon(tx, "m1", WriteOptions("test"), "ana", abort_moves=False))
    with pytest.raises(Conflict):
        store.write(lambda tx: commit_decision(tx, node, decision))
    store.close()


@pytest.mark.req("F273")
def test_a_terminating_node_cannot_be_uncordoned(tmp_path):
    store = Store.open(tmp_path, FakeClock(), WATCHES)
    store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    terminating = NodeStatus(provider_id="eu/i-1", terminate=Terminate(issued_at=1_000.0, reason="drained"))
    store.write(lambda tx: resources.create(tx, NODE, {"pool": POOL.name, "provider": "aws"}, status=terminating))
    store.write(lambda tx: drains.request(tx, "m1", {}))
    with pytest.raises(Problem, match="instance termination was requested at 1970-01-01T00:16:40Z"):
        store.write(lambda tx: uncordon(tx, "m1", WriteOptions("test"), "ana", abort_moves=True))
    with store.read() as tx:
        assert ledger.blocks(tx, "m1") == ("draining",)
    store.close()


@pytest.mark.parametrize(
    ("provider", "ends"), [("aws", [True, False]), ("agent", [False, False])], ids=["machine of a tier", "registered"]
)
def test_only_an_expired_forced_drain_terminates_an_instance_with_jobs(tmp_path, provider, ends):
    """`ends` lists whether the instance is terminated with and without force."""
    store = Store.open(tmp_path, FakeClock(), WATCHES)
    store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    node = store.write(lambda tx: resources.create(tx, NODE, {"pool": POOL.name, "provider": provider}, status=STARTED))
    terminated = []
    for force in (True, False):
        spec = {"timeoutMs": 1000, **({"force": True, "reason": "test"} if force else {})}
        drain = store.write(lambda tx, spec=spec: drains.request(tx, "m1", spec)).drain
        status = drain.status.model_copy(update={"phase": "terminating", "force": force, "ends_at": 1_001.0})
        view = ObservedNode(facts=facts(), drain=replace(drain, status=status), allocations=[an_allocation()])
        decision = NodeController().decide(node, view, Facts(1_002.0))
        terminated.append(bool(decision.effects))
        assert not decision.guards
        store.write(lambda tx, drain=drain: resources.drop_finalizers(tx, drain))
    assert terminated == ends
    store.close()
