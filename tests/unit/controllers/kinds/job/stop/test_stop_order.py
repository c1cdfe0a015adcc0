"""Jobs of a replica that stop together get their signals in the reverse order of `after`."""

from __future__ import annotations

import pytest

from rmctl.controllers.fleet.volumes import requests as volume_requests
from rmctl.controllers.providers.agent_commands import StopJob
from rmctl.resources.instants import rfc3339
from rmctl.resources.records.effect import Applied
from rmctl.store import events, pauses, resources
from tests.fixtures.controller_fleets import one_node_fleet  # noqa: F401
from tests.support.disruptions import protect
from tests.support.elastic_fleet import Agent, ref_of
from tests.support.shop_bundle import DB, INIT, SHOP, WEB, deploy, running, service

pytestmark = pytest.mark.slow
PROXY = "job/shop/primary/proxy"
WAITING = "the stop is waiting for shop/primary/web to exit first"


@pytest.fixture(autouse=True)
def slow_exits(monkeypatch):
    """A job that has been signalled keeps running until `finish`."""
    execute = Agent.execute

    def slowly(agent, command):
        instance = agent.instances.get(command.instance) if isinstance(command, StopJob) else None
        if instance is None or instance.state not in ("ready", "stopping") or command.grace_seconds == 0:
            return execute(agent, command)
        agent.report(command.instance, state="stopping")
        return Applied(command.instance)

    monkeypatch.setattr(Agent, "execute", slowly)


def signalled(fleet):
    instances = (instance for agent in fleet.agents.values() for instance in agent.instances.values())
    return sorted(instance.job.removeprefix("shop.primary.") for instance in instances if instance.state == "stopping")


def finish(fleet):
    """Let the signalled jobs exit, and return their names."""
    names = signalled(fleet)
    for agent in fleet.agents.values():
        for instance in [each for each in agent.instances.values() if each.state == "stopping"]:
            agent.report(instance.id, state="exited", code=0, cause="stopped")
    fleet.advance(1)
    return names


def deploy_chain(fleet, *, users=(), grace=30, **spec):
    """`users` mount the volume `data`."""
    fields = {
        "db": {},
        "web": {"after": {"db": "ready"}, "stopGraceSeconds": grace},
        "proxy": {"after": {"web": "ready"}, "stopGraceSeconds": grace},
    }
    deploy(fleet, *(service(name, *(["data"] if name in users else []), **fields[name]) for name in fields), **spec)
    fleet.advance(1)


def deploy_pair(fleet, db=None, web=None, **spec):
    deploy(fleet, service("db", **db or {}), service("web", after={"db": "ready"}, **web or {}), **spec)
    fleet.advance(1)


def stop(fleet, *jobs, now=True):
    """Stop the jobs in one transaction, which reconciles them in this order."""
    fields = {"active": False} | ({"restartedAt": rfc3339(fleet.clock.time)} if now else {})

    def write(tx):
        for job in jobs:
            stored = resources.get(tx, ref_of(job))
            resources.replace(tx, stored, document=stored.document | fields)

    fleet.write(write)


def drain(fleet, **spec):
    fleet.join("b")
    fleet.apply("drain/a", {"node": "a", **spec})


def drain_stopped_jobs(fleet):
    stop(fleet, DB, WEB, PROXY, now=False)
    drain(fleet)


@pytest.mark.parametrize(
    "cause", [lambda fleet: stop(fleet, DB, WEB, PROXY), lambda fleet: fleet.delete(SHOP), drain, drain_stopped_jobs]
)
def test_a_chain_stops_in_reverse_order(fleet, cause):
    deploy_chain(fleet)
    cause(fleet)
    fleet.advance(20)
    assert [finish(fleet) for _ in range(4)] == [["proxy"], ["web"], ["db"], []]


@pytest.mark.parametrize(
    ("users", "order"), [(("db", "web", "proxy"), ["proxy", "web", "db"]), (("db",), ["db", "proxy", "web"])]
)
def test_a_volume_move_orders_the_users_and_then_the_jobs_that_follow(fleet, users, order):
    deploy_chain(fleet, users=users, volumes=["data"], persistentVolumes=True)
    fleet.join("b")
    fleet.write(lambda tx: volume_requests.begin(tx, ref_of("volume/shop/primary/data"), "move"))
    for name in order:
        fleet.wait(lambda: signalled(fleet), 30)
        assert finish(fleet) == [name]


def test_a_move_allows_for_the_whole_chain(fleet):
    deploy_chain(fleet, grace=200)
    drain(fleet)
    for name in ("proxy", "web"):
        fleet.advance(195, step=5)
        assert finish(fleet) == [name]
    assert finish(fleet) == ["db"]
    fleet.advance(3)
    phases = [migration.status.phase for migration in fleet.list("migration")]
    assert (running(fleet), phases) == ({"b": ["db", "proxy", "web"]}, ["done"] * 3)


def test_a_drain_preview_counts_the_whole_chain(fleet):
    deploy_chain(fleet, grace=300)
    fleet.join("b")
    assert "may take 10m30s to stop (stopGraceSeconds, including the jobs that stop before it)" in str(
        fleet.preview_drain("a")
    )


def test_the_order_passes_through_a_completed_job(fleet):
    init = service("init", after={"db": "ready"}, runToCompletion=True)
    deploy(fleet, init, service("web", after={"init": "completed"}), service("db"))
    fleet.advance(1)
    fleet.exit(INIT, 0)
    assert [start.after for start in fleet.agents["a"].starts] == [(), ("db",), ("db", "init")]
    fleet.delete(SHOP)
    fleet.advance(20)
    assert [finish(fleet) for _ in range(2)] == [["web"], ["db"]]


def test_a_waiting_stop_says_why_and_survives_a_server_restart(fleet):
    deploy_pair(fleet)
    stop(fleet, DB, WEB)
    fleet.restart_server()
    fleet.advance(5)
    assert (signalled(fleet), fleet.condition(DB)) == (["web"], ("Stopping", f"is stopping on a; {WAITING}"))


def test_a_dependent_that_keeps_running_is_not_awaited(fleet):
    deploy_pair(fleet)
    stop(fleet, DB)
    assert signalled(fleet) == ["db"]


def test_a_protected_dependent_is_not_awaited(fleet):
    deploy_pair(fleet, network=None)
    protect(fleet, WEB)
    stop(fleet, DB, WEB, now=False)
    drain(fleet)
    assert signalled(fleet) == ["db"]


def test_the_other_replica_is_not_awaited(fleet):
    fleet.join("b")
    deploy_pair(fleet, resiliencePolicy={"sameNode": "forbid"})
    stop(fleet, "job/shop/backup/web", DB)
    assert signalled(fleet) == ["db", "shop.backup.web"]


def test_a_dependent_that_never_gets_its_signal_is_awaited_only_for_its_grace_period(fleet):
    deploy_pair(fleet)
    fleet.write(lambda tx: resources.replace(tx, resources.get(tx, ref_of(WEB)), annotations={pauses.PAUSED: ""}))
    stop(fleet, DB, WEB)
    fleet.advance(44)
    assert signalled(fleet) == []
    fleet.advance(2)
    with fleet.store.read() as tx:
        messages = [event.message for event in events.list_for(tx, ref_of(DB)) if event.severity == "Warning"]
    assert (signalled(fleet), messages) == (
        ["db"],
        ["is stopping on a although shop/primary/web has not exited in time"],
    )


def test_a_dependent_on_another_node_is_not_awaited_once_that_is_silent(fleet):
    fleet.join("b")
    deploy_pair(fleet, {"node": "a"}, {"node": "b", "stopGraceSeconds": 3600, "onDisconnect": "hold"}, network=None)
    fleet.disconnect("b")
    fleet.delete(SHOP)
    assert signalled(fleet) == []
    fleet.advance(25, step=5)
    assert signalled(fleet) == ["db"]


def test_the_order_holds_when_their_own_node_returns(fleet):
    deploy_pair(fleet, {"onDisconnect": "hold"}, {"onDisconnect": "hold"})
    agent = fleet.agents["a"]
    fleet.disconnect("a")
    stop(fleet, DB, WEB)
    fleet.advance(100, step=5)
    fleet._connect(agent)
    fleet.advance(10)
    assert [finish(fleet) for _ in range(2)] == [["web"], ["db"]]


def test_an_eviction_does_not_wait_and_ends_a_wait(fleet):
    deploy_chain(fleet)
    stop(fleet, WEB, PROXY)
    drain(fleet, force=True, timeoutMs=0, reason="test")
    assert signalled(fleet) == ["db", "proxy", "web"]


def test_a_forced_drain_leaves_the_dependency_its_grace_period(fleet):
    deploy_pair(fleet, web={"stopGraceSeconds": 300})
    drain(fleet, force=True, timeoutMs=60_000, reason="test")
    fleet.advance(29)
    assert signalled(fleet) == ["web"]
    fleet.advance(2)
    assert signalled(fleet) == ["db", "web"]


@pytest.mark.parametrize("was_waiting", [False, True])
def test_an_end_time_does_not_wait(fleet, was_waiting):
    deploy_pair(fleet, endDateTime=rfc3339(fleet.clock.time + 10))
    if was_waiting:
        stop(fleet, DB, WEB)
    fleet.advance(10)
    assert signalled(fleet) == ["db", "web"]
