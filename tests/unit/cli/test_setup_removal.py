"""The nodes that `rmctl setup --remove` leaves alone."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace

import pytest

from rmctl.api.http.services import Caller
from rmctl.cli.client.session import Session
from rmctl.cli.flags import Flags
from rmctl.cli.setup.checks import SetupRefused
from rmctl.cli.setup.host.facts import Agent, HostFacts, Python
from rmctl.cli.setup.removal import find_node_of, list_host_problems, list_obstacles, remove_lost_node
from rmctl.store import pauses
from tests.fixtures.controller_fleets import one_node_fleet  # noqa: F401
from tests.support.http_serving import serving
from tests.support.shop_bundle import deploy, running, service, set_active
from tests.support.shop_volume import shop_with_data
from tests.support.waiting import until

AGENT = Agent(running="/opt/rmctl", address="10.0.0.2", authority="ours", has_jobs=True)
PYTHON = Python("/usr/bin/python3", 11, "x86_64", 36, has_ensurepip=True)
HOST = HostFacts(name="b", machine_id="b", systemd_version=252, python=PYTHON, addresses=(), disks={}, versions={})
STATUS = {"machineId": "b", "phase": "running"}


@pytest.mark.parametrize(
    ("agent", "status", "reason"),
    [
        (replace(AGENT, authority="theirs"), STATUS, "belongs to another fleet"),
        (AGENT, None, "jobs may be running there"),
        (AGENT, STATUS | {"machineId": "other"}, "is another machine"),
        (AGENT, STATUS | {"phase": "lost"}, "is not connected"),
        (None, STATUS, "does not run under systemd"),
    ],
)
def test_a_host_whose_jobs_the_server_cannot_vouch_for_is_refused(agent, status, reason):
    (problem,) = list_host_problems(replace(HOST, agent=agent), status and {"status": status}, "ours")
    assert reason in problem


def test_a_removal_continues_after_it_has_stopped_the_agent():
    host = replace(HOST, agent=replace(AGENT, running=None, is_disabled=True))
    assert list(list_host_problems(host, {"status": STATUS | {"phase": "lost"}}, "ours")) == []


@contextmanager
def an_admin(fleet, monkeypatch):
    monkeypatch.setenv("RMCTL_TOKEN", "admin")
    with (
        serving(store=fleet.store, tokens={"admin": Caller("admin")}, now=lambda: fleet.clock.time) as served,
        Session(Flags(server=f"http://127.0.0.1:{served.port}")) as session,
    ):
        monkeypatch.setattr(session, "now", lambda: fleet.clock.time)
        yield session


def test_a_stopped_jobs_volume_and_a_paused_server_are_obstacles(fleet, monkeypatch):
    shop_with_data(fleet)
    set_active(fleet, active=False)
    with an_admin(fleet, monkeypatch) as session:
        (problem,) = list_obstacles(session, {"metadata": {"name": "a"}}, [])
        assert problem.startswith("the node holds volume/shop/primary/pg_data; ")
        fleet.write(lambda tx: pauses.hold_effects(tx, "", "admin"))
        (problem,) = list_obstacles(session, {"metadata": {"name": "b"}}, [])
        assert problem.startswith("the server is paused")


def lose_a(fleet):
    agent = fleet.agents["a"]
    fleet.disconnect("a")
    fleet.advance(90, step=5)
    assert fleet.get("node/a").status.phase == "lost"
    return agent


def remove_a(session, monkeypatch, confirm=lambda: None, *, is_terminal=True):
    monkeypatch.setattr("sys.stdin.isatty", lambda: is_terminal)
    remove_lost_node(session, find_node_of(session, "root@a.example.com", "192.0.2.1"), "a: no route", confirm)


@pytest.mark.parametrize("has_spare", [True, False])
def test_a_lost_node_is_deleted_once_the_user_has_agreed(fleet, monkeypatch, has_spare):
    deploy(fleet, service("web"), service("batch", runToCompletion=True), network=None)
    if has_spare:
        fleet.join("b")
    lose_a(fleet)
    questions = []
    with an_admin(fleet, monkeypatch) as session, ThreadPoolExecutor() as pool:
        removal = pool.submit(remove_a, session, monkeypatch, lambda: questions.append("asked"))
        until(lambda: fleet.advance(1) or removal.done())
        removal.result()
    assert questions == ["asked"]
    assert [node.name for node in fleet.list("node")] == (["b"] if has_spare else [])
    assert running(fleet) == ({"b": ["batch", "web"]} if has_spare else {})


@pytest.mark.parametrize(
    ("case", "reason"),
    [
        ("no terminal", "repeat this command in a terminal"),
        ("volume", "the node holds volume/shop/primary/pg_data"),
        ("hold", "job/shop/primary/web may still be running there"),
        ("returns", "node/a has reconnected"),
    ],
)
def test_a_lost_node_is_kept(fleet, monkeypatch, case, reason):
    if case == "volume":
        shop_with_data(fleet)
    if case == "hold":
        deploy(fleet, service("web", onDisconnect="hold"), network=None)
    agent = lose_a(fleet)

    def reconnect():
        fleet.agents["a"] = agent
        fleet.restart_agent("a")
        fleet.advance(5)

    with an_admin(fleet, monkeypatch) as session, pytest.raises(SetupRefused) as refused:
        remove_a(session, monkeypatch, reconnect, is_terminal=case != "no terminal")
    assert reason in "; ".join((*refused.value.lines(), refused.value.hint))
    assert fleet.get("node/a").annotations == {}


def test_a_dry_run_needs_no_terminal_and_keeps_a_lost_node(fleet, monkeypatch, capsys):
    lose_a(fleet)
    with an_admin(fleet, monkeypatch) as session:
        remove_a(session, monkeypatch, None, is_terminal=False)
    assert "declare it lost for good, and delete it" in capsys.readouterr().out
    assert fleet.get("node/a").annotations == {}


def test_an_unreachable_host_must_match_exactly_one_node(fleet, monkeypatch):
    fleet.join("b")
    address = fleet.get("node/b").status.address
    with an_admin(fleet, monkeypatch) as session:
        assert find_node_of(session, "root@alias", address)["metadata"]["name"] == "b"
        assert find_node_of(session, "root@a", address) is None
        assert find_node_of(session, "root@c", "192.0.2.1") is None
