"""Jobs are placed, and instances are launched, only where the agent grants what they need."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from rmctl.controllers.cloud.instance_description import agent_flags
from rmctl.resources.records.agent_report import Driver
from rmctl.resources.records.effect import NOT_ALLOWED, Rejected
from tests.fixtures.controller_fleets import empty_fleet  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.elastic_fleet import ElasticFleet, a_tier

JOB = "job/b/primary/web"
CONTAINERS_ONLY = (Driver("container"),)
MACHINE = {"image": "ami-12c6146b", "containers": True}


def restart_agent(fleet: ElasticFleet, **inventory: Any) -> None:
    fleet.agents["a"].inventory = replace(fleet.agents["a"].inventory, **inventory)
    fleet.restart_server()
    fleet.advance(6)


def submit(fleet: ElasticFleet, **container: Any) -> None:
    fleet.apply("bundle/b", a_bundle(a_job_entry(**({"image": "nginx", "container": container} if container else {}))))
    fleet.advance(1)


def obstacle(fleet: ElasticFleet) -> str:
    return (fleet.condition(JOB, "Unschedulable") or ("", ""))[1]


@pytest.mark.parametrize(
    ("container", "before", "lacks", "after"),
    [
        (
            {"capAdd": ["cap_net_admin"]},
            {"allowed": ("SYS_TIME",)},
            "permission NET_ADMIN (start its agent with --allow NET_ADMIN)",
            {"allowed": ("ALL",)},
        ),
        (
            {"network": "host"},
            {"drivers": CONTAINERS_ONLY},
            "permission host (start its agent with --allow host)",
            {"allowed": ("host",)},
        ),
        (
            {},
            {"drivers": CONTAINERS_ONLY},
            "support for jobs without an image (its agent has --containers-only or --run-as-owner)",
            {"drivers": (Driver("process"),)},
        ),
    ],
)
def test_a_job_waits_until_the_agent_grants_what_it_needs(
    fleet: ElasticFleet, container: dict[str, Any], before: dict[str, Any], lacks: str, after: dict[str, Any]
) -> None:
    fleet.apply("pool/local", a_pool())
    fleet.join("a")
    restart_agent(fleet, **before)
    submit(fleet, **container)
    assert f"1 node lacks {lacks}" in obstacle(fleet)
    restart_agent(fleet, **after)
    fleet.wait(fleet.is_running, 10)


def test_a_tier_launches_for_a_permission_only_if_its_agents_will_grant_it(fleet: ElasticFleet) -> None:
    fleet.apply("pool/local", a_pool(tiers=[a_tier()]))
    submit(fleet, capAdd=["NET_ADMIN"])
    assert "lacks permission NET_ADMIN (add it to machine.allow)" in obstacle(fleet)
    assert fleet.list("node") == ()
    fleet.apply("pool/local", {"tiers": [a_tier(machine=MACHINE | {"allow": ["net_admin"], "containersOnly": True})]})
    fleet.wait(lambda: fleet.list("node"), 10)
    (node,) = fleet.list("node")
    assert "--allow NET_ADMIN --containers-only" in " ".join(agent_flags(node, node.spec.instance))


def test_a_containers_only_tier_launches_nothing_for_a_process(fleet: ElasticFleet) -> None:
    fleet.apply("pool/local", a_pool(tiers=[a_tier(machine=MACHINE | {"containersOnly": True})]))
    submit(fleet)
    assert "(unset machine.containersOnly)" in obstacle(fleet)
    assert fleet.list("node") == ()


def test_an_image_whose_agent_rejects_the_job_is_launched_only_once(fleet: ElasticFleet) -> None:
    fleet.refusal = lambda _agent, _start: Rejected("this node does not allow host", NOT_ALLOWED)
    fleet.apply("pool/local", a_pool(tiers=[a_tier()]))
    submit(fleet, network="host")
    fleet.advance(600, step=10)
    assert len(fleet.cloud.instances) == 1
    assert "this node does not allow host" in (fleet.condition(JOB, "Stalled") or ("", ""))[1]
