"""The nodes that `rmctl setup --remove` leaves alone."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.api.http.services import Caller
from rmctl.cli.client.session import Session
from rmctl.cli.flags import Flags
from rmctl.cli.setup.host.facts import Agent, HostFacts, Python
from rmctl.cli.setup.removal import list_host_problems, list_obstacles
from rmctl.store import pauses
from tests.fixtures.controller_fleets import one_node_fleet  # noqa: F401
from tests.support.http_serving import serving
from tests.support.shop_bundle import set_active
from tests.support.shop_volume import shop_with_data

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


def test_a_stopped_jobs_volume_and_a_paused_server_are_obstacles(fleet, monkeypatch):
    shop_with_data(fleet)
    set_active(fleet, active=False)
    monkeypatch.setenv("RMCTL_TOKEN", "admin")
    with (
        serving(store=fleet.store, tokens={"admin": Caller("admin")}) as served,
        Session(Flags(server=f"http://127.0.0.1:{served.port}")) as session,
    ):
        (problem,) = list_obstacles(session, {"metadata": {"name": "a"}}, [])
        assert problem.startswith("the node holds volume/shop/primary/pg; ")
        fleet.write(lambda tx: pauses.hold_effects(tx, "", "admin"))
        (problem,) = list_obstacles(session, {"metadata": {"name": "b"}}, [])
        assert problem.startswith("the server is paused")
