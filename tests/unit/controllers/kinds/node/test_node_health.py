"""A node that rejects starts, or whose jobs fail right after starting, is temporarily unschedulable."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import pytest

from rmctl.controllers.fleet.changes import Block, Unblock
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.kinds.node.controller import NodeController
from rmctl.controllers.kinds.node.health import HealthReport
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.decision import Decision
from rmctl.resources.kinds.node import NodeStatus, Rejection, Unhealthy
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.effect import CANCELLED, INVALID_SPEC, NO_PROGRAM, Applied, Effect, Rejected
from rmctl.store import effects, nodes, resources
from rmctl.store.capacity import ledger
from rmctl.store.store import Store
from tests.support.builders import POOL, a_job_entry, a_pool
from tests.support.controllers_node import NOW, NodeStage
from tests.support.decisions import blocks_of
from tests.support.fake_environment import FakeClock

NO_CAPACITY_REASON = "JOB_REJECTED_NO_CAPACITY: 0 of 1 vCPU free"


def refused(*after: float, job: str = "ch/primary/web") -> list[Rejection]:
    return [Rejection(at=NOW + seconds, job=job, reason=NO_CAPACITY_REASON) for seconds in after]


def health_report(refusals: Iterable[Rejection] = (), **more: Any) -> HealthReport:
    return HealthReport(tuple(refusals), **more)


def an_exit(job: str, after: float, **more: Any) -> Instance:
    fields = {"state": "exited", "code": 1, "at": NOW + after, "ran_seconds": 0.05, **more}
    return Instance(job, f"{job}.1.1", "primary", "node-a", 1, **fields, job=f"{job}.primary.web")


def types(decision: Decision) -> list[str]:
    return [event.type for event in decision.events if event.type.startswith("NodeH") or event.type == "NodeUnhealthy"]


@pytest.mark.req("F398")
def test_single_rejection_is_recorded_but_leaves_the_node_healthy() -> None:
    env = NodeStage(health=health_report(refused(1)))
    env.at(2)
    assert (env.node.status.unhealthy, env.condition_tuple("Unhealthy")) == (None, None)
    assert env.node.status.rejections == tuple(refused(1))


@pytest.mark.req("F399", "F401", "S14", "F377")
def test_three_rejections_within_five_seconds_mark_the_node_unhealthy() -> None:
    env = NodeStage(health=health_report(refused(1, 3, 6)))
    decision = env.at(6)
    assert blocks_of(decision) == (Block("node-a", "unhealthy"),)
    assert types(decision) == ["NodeUnhealthy"]
    assert decision.enqueue == (Ref("pool", "local"),)
    until = "The node accepts no new jobs until a job runs on it, or until 1970-01-12T13:56:46Z"
    assert env.condition_tuple("Unhealthy") == (
        "True",
        "Rejections",
        f"rejected 3 starts within 5s: {NO_CAPACITY_REASON}. {until}",
    )
    assert env.condition_tuple("Schedulable") == ("False", "Unhealthy", "is unhealthy and is not accepting new jobs")
    assert env.condition_tuple() == ("True", "Connected", "is connected, 0 of 4 vCPU claimed, 0 jobs")
    assert decision.requeue_after is not None
    assert env.at(7).events == ()


@pytest.mark.req("F400")
def test_rejections_outside_the_window_do_not_add_up() -> None:
    env = NodeStage(health=health_report(refused(1, 4, 6.5, 9.1)))
    env.at(10)
    assert env.node.status.unhealthy is None
    assert [rejection.at for rejection in env.node.status.rejections] == [NOW + 4, NOW + 6.5, NOW + 9.1]


@pytest.mark.req("F44", "F45", "F46")
def test_health_thresholds_are_configurable_per_pool() -> None:
    rules = {"rejectionEscalationCount": 2, "rejectionBackoffMs": 1000, "unhealthyCooldownMs": 7000}
    env = NodeStage(health=health_report(refused(1, 1.9)), pool={"health": rules})
    assert env.at(2).requeue_after == pytest.approx(6.9)
    assert env.node.status.unhealthy is not None
    env.at(8.9)
    assert env.node.status.unhealthy is None


@pytest.mark.req("F402", "F404", "F377")
def test_node_recovers_when_a_job_starts_running_on_it() -> None:
    env = NodeStage(health=health_report(refused(1, 2, 3)))
    env.at(3)
    env.health = health_report(refused(1, 2, 3), last_run=NOW + 2)
    assert types(env.at(4)) == []
    env.health = health_report(refused(1, 2, 3), last_run=NOW + 12)
    decision = env.at(13)
    assert (blocks_of(decision), types(decision)) == ((Unblock("node-a", "unhealthy"),), ["NodeHealthy"])
    assert env.condition_tuple("Unhealthy") == ("False", "Healthy", "is accepting jobs again")
    env.health = health_report(refused(1, 2, 3))
    assert types(env.at(14)) == []
    assert env.node.status.unhealthy is None


@pytest.mark.req("F403", "F404")
def test_node_recovers_after_ten_minutes_and_earlier_rejections_no_longer_count() -> None:
    env = NodeStage(health=health_report(refused(1, 2, 3)))
    env.at(3)
    assert types(env.at(602)) == []
    assert types(env.at(603)) == ["NodeHealthy"]
    env.health = health_report(refused(1, 2, 3, 604))
    env.at(604)
    assert env.node.status.unhealthy is None


def test_rejections_older_than_the_cooldown_are_ignored_after_server_downtime() -> None:
    env = NodeStage(health=health_report(refused(1, 2, 3)))
    env.at(700)
    assert env.node.status.unhealthy is None


@pytest.mark.req("S14")
def test_node_is_a_black_hole_if_its_jobs_fail_immediately_but_run_elsewhere() -> None:
    ends = [an_exit(job, after) for job, after in (("a", 1), ("b", 2), ("c", 3))]
    env = NodeStage(health=health_report(ended=ends))
    assert env.at(3).requeue_after == 5
    assert env.node.status.unhealthy is None
    env.health = health_report(ended=ends, elsewhere=frozenset("abc"))
    assert blocks_of(env.at(8)) == (Block("node-a", "unhealthy"),)
    unhealthy = env.condition_tuple("Unhealthy")
    assert unhealthy is not None
    assert unhealthy[:2] == ("True", "BlackHole")
    jobs = "a/primary/web, b/primary/web, c/primary/web"
    assert f"3 jobs failed immediately on this node but are running on other nodes: {jobs}" in unhealthy[2]
    env.health = replace(env.health, last_ready=NOW + 13)
    assert blocks_of(env.at(14)) == (Unblock("node-a", "unhealthy"),)


def test_jobs_that_fail_immediately_everywhere_do_not_mark_the_node_unhealthy() -> None:
    ends = [an_exit(job, 1) for job in "abc"]
    env = NodeStage(health=health_report(ended=ends, elsewhere=frozenset("ab")))
    env.at(3)
    assert env.node.status.unhealthy is None
    once = [an_exit("a", after) for after in (1, 2, 3)]
    env = NodeStage(health=health_report(ended=once, elsewhere=frozenset("a")))
    env.at(3)
    assert env.node.status.unhealthy is None


@pytest.mark.req("FA16")
def test_rejections_count_except_for_job_errors_and_cancellations(tmp_path) -> None:  # type: ignore[no-untyped-def]
    store = Store.open(tmp_path, FakeClock(), WATCHES)
    store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    results = [
        Rejected("no capacity", "JOB_REJECTED_NO_CAPACITY"),
        Rejected("taken", "JOB_REJECTED_PORT_TAKEN"),
        Rejected("wrong", INVALID_SPEC),
        Rejected("no such program", NO_PROGRAM),
        Rejected("not wanted", CANCELLED),
        Applied("i"),
        Rejected("no code"),
    ]
    for number, result in enumerate(results):

        def record_start(tx, number=number):
            name = Ref("job", f"b{number}.primary.web", "default")
            spec = {"pool": "local", "bundle": f"b{number}", "role": "primary", "index": 0, **a_job_entry()}
            job = resources.create(tx, name, spec)
            effects.record(tx, job, Effect("StartJob", "start/1/1", "agents", {}, target="node-a"))

        store.write(record_start)
        (claim,) = store.write(lambda tx: effects.claim(tx, "agents", limit=1, token=lambda: "t"))
        store.write(lambda tx, claim=claim, result=result: effects.record_result(tx, claim, result))
    with store.read() as tx:
        counted = effects.rejected_starts(tx, "node-a", 0)
        assert [record.owner.name for record in counted] == ["b0.primary.web", "b1.primary.web", "b6.primary.web"]
        assert effects.rejected_starts(tx, "node-b", 0) == ()
        assert effects.rejected_starts(tx, "node-a", tx.now) == ()
    store.close()


def test_observe_reads_early_exits_and_blocks_from_the_store(tmp_path) -> None:  # type: ignore[no-untyped-def]
    """A requested stop, a late exit, and an exit after becoming ready do not count against the node."""
    store = Store.open(tmp_path, FakeClock(), WATCHES)
    clock = FakeClock().now()
    ends = [
        an_exit("a", 0, at=clock),
        an_exit("b", 0, at=clock, reason="stopped as asked"),
        an_exit("c", 0, at=clock, ran_seconds=5),
        an_exit("d", 0, at=clock, ready_at=clock - 1),
        an_exit("e", 0, at=clock, code=0),
        an_exit("f", 0, at=clock, code=None, signal=9),
        an_exit("g", 0, at=clock),
    ]
    elsewhere = replace(an_exit("a", 0), id="a.1.2", node="node-b", state="ready", at=clock)

    def populate(tx):
        resources.create(tx, POOL, a_pool())
        resources.create(tx, Ref("node", "node-a"), {"pool": "local"})
        ledger.block(tx, "node-a", "draining", "drain/node-a")
        for instance in (*ends, elsewhere):
            nodes.put_instance(tx, instance)

    store.write(populate)
    with store.read() as tx:
        view = _observed(store, tx)
    assert [instance.uid for instance in view.health.ended] == ["a", "f", "g"]
    assert view.health.elsewhere == frozenset("a")
    assert [(row.reason, row.by) for row in view.blocks] == [("draining", "drain/node-a")]
    store.close()


def test_observe_reads_running_instances_only_for_an_unhealthy_node(tmp_path) -> None:  # type: ignore[no-untyped-def]
    store = Store.open(tmp_path, FakeClock(), WATCHES)
    ref = Ref("node", "node-a")
    unhealthy = NodeStatus(unhealthy=Unhealthy(since=NOW, reason="Rejections", message="rejected 3 starts"))
    running = replace(an_exit("a", 0), state="running", code=None, started_at=NOW + 3)
    ready = replace(an_exit("b", 0), state="ready", code=None, started_at=NOW + 1, ready_at=NOW + 2)

    def populate(tx):
        resources.create(tx, POOL, a_pool())
        resources.create(tx, ref, {"pool": "local"})
        for instance in (running, ready):
            nodes.put_instance(tx, instance)

    store.write(populate)
    with store.read() as tx:
        assert _observed(store, tx).health == HealthReport()
    store.write(lambda tx: resources.replace_status(tx, resources.get(tx, ref), unhealthy))
    with store.read() as tx:
        assert _observed(store, tx).health == HealthReport(last_run=NOW + 3, last_ready=NOW + 2)
    store.close()


def _observed(store, tx):  # type: ignore[no-untyped-def]
    fleet = Fleet(store)
    fleet.hydrate()
    return NodeController().observe(resources.get(tx, Ref("node", "node-a")), FleetReader(tx, fleet, 0.0))
