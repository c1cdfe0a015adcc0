"""The planner and `survive` with two real servers and the mock EC2, when the server that plans fails in an action."""

from __future__ import annotations

import json

import pytest

from rmctl.controllers.runtime.environment import Threads
from tests.support import postgres
from tests.support.builders import a_bundle, a_job_entry
from tests.support.cloud_servers import aws_settings, boot, launches
from tests.support.cloud_sites import Ec2, served
from tests.support.fleet import Fleet
from tests.support.http_serving import a_document
from tests.support.servers import some_servers
from tests.support.waiting import until

pytestmark = [pytest.mark.night, pytest.mark.needs("postgres"), pytest.mark.timeout(400)]
LARGE = {"instanceType": "m5.large", "totalCapacity": 2, "totalCores": 2, "memoryMiB": 1024, "pricePerHour": 0.1}


def apply(fleet: Fleet, kind: str, name: str, spec) -> None:
    result = fleet.rmctl("apply", "-f", "-", stdin=json.dumps(a_document(kind, name, spec)))
    assert result.code == 0, result.err


def a_pool(image: str):
    tier = {"name": "cloud", "kind": "aws", "scaleOut": "elastic", "idleSeconds": 3600, "machine": {"image": image}}
    return {
        "tiers": [tier | {"candidateInstanceTypes": [LARGE]}],
        "disruption": {"improve": ["outdated"], "quietSeconds": 0},
        "survive": {"nodes": 1},
    }


def status(fleet: Fleet, ref: str):
    return json.loads(fleet.rmctl("get", ref, "-o", "json").out)["status"]


def survives(fleet: Fleet) -> bool:
    conditions = status(fleet, "pool/cloud")["conditions"]
    return any((each["type"], each["status"]) == ("Survives", "True") for each in conditions)


def history(fleet: Fleet):
    actions = status(fleet, "pool/cloud")["improvement"].get("history", ())
    return [(action["node"], action["phase"]) for action in actions]


@pytest.mark.parametrize("failure", ["hang", "kill"])
def test_an_instance_is_replaced_once_although_the_planning_server_fails(failure: str) -> None:
    """The older server plans and takes the requests, but only the other one has access to the cloud."""
    site = Ec2(Threads())
    with served(site) as endpoint, some_servers(postgres.shared().create(), "ab") as servers:
        a, b = servers.fleets.values()
        address = f'agentAddress = "unix:{b.directory}/agents.sock"\n'
        servers.start("a")
        servers.start("b", *servers.configure("b", f'{address}{aws_settings(b.directory)}endpoint = "{endpoint}"\n'))
        apply(a, "pool", "cloud", a_pool("ami-12c6146b"))
        apply(a, "bundle", "web", a_bundle(a_job_entry(migrationStrategy="overlap"), pool="cloud"))
        (user_data,) = until(lambda: launches(site))
        assert f"{b.directory}/agents.sock" in user_data
        old = boot(a, user_data)  # through the server that did not launch it
        assert a.rmctl("wait", "bundle/web").code == 0
        until(lambda: survives(a))

        apply(a, "pool", "cloud", a_pool("ami-03cf127a"))
        (user_data,) = until(lambda: launches(site)[1:], timeout=180)  # on a busy host, the planner pauses for long
        getattr(servers, failure)("a")
        new = boot(b, user_data)
        assert until(lambda: history(b), timeout=120) == [(old, "done")]
        servers.resume("a") if failure == "hang" else servers.start("a")
        until(lambda: servers.states("b") == {"a": "running", "b": "running"} and survives(a))
        until(lambda: [machine.ended for machine in site.world.instances.values()] == [True, False])

        assert (history(a), len(launches(site))) == ([(old, "done")], 2)
        assert [action for action, _ in site.requests].count("TerminateInstances") == 1
        assert status(a, "job/web/primary/web")["node"] == new
        assert servers.errors() == []
