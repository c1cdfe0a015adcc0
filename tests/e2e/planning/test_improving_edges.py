"""The planner leaves alone the proxies and addresses that clients are connected to."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.providers.machines.cloud import CallFailed
from rmctl.resources.records.floating import Rank
from tests.simulation.model.cloud import SimInstance
from tests.support.cloud_stage import Clouds
from tests.support.elastic_fleet import FIXED, Agent
from tests.support.improving import (
    NEW_IMAGE,
    OVERLAP,
    PATIENT,
    POOL,
    boot,
    history,
    improve,
    play,
    rent,
    run,
    set_tier,
    why_it_stays,
)
from tests.support.traffic_fleet import IP, TRAFFIC_DRIVERS, TrafficFleet


class EdgeInstances(TrafficFleet):
    def _agent_of(self, machine: SimInstance) -> Agent:
        agent = super()._agent_of(machine)
        agent.inventory, self.ranks[agent.name] = replace(agent.inventory, drivers=TRAFFIC_DRIVERS), Rank(IP)
        return agent

    def join_own(self) -> None:
        self.ranks["n1"] = Rank(IP)
        self.join("n1", 4, TRAFFIC_DRIVERS)
        self.advance(3)

    def _sync_agents_with_instances(self) -> None:
        super()._sync_agents_with_instances()
        self.ranks = {name: rank for name, rank in self.ranks.items() if name in self.agents}


@pytest.fixture
def fleet(tmp_path: Path, clouds: Clouds) -> Iterator[EdgeInstances]:
    fleet = EdgeInstances(tmp_path, clouds)
    fleet.apply(POOL, {"tiers": [FIXED], "disconnect": PATIENT})
    set_tier(fleet)
    yield fleet
    fleet.store.close()


@pytest.mark.parametrize("reason", ["return", "consolidate", "outdated"])
def test_an_edge_node_without_a_floating_address_stays(fleet: EdgeInstances, reason: str) -> None:
    fleet.apply("edge/edge", {"nodes": ""})
    node = rent(fleet, a=1)
    fleet.join_own()
    set_tier(fleet, machine=NEW_IMAGE)
    improve(fleet, reason)
    play(fleet)
    assert history(fleet) == []
    assert why_it_stays(fleet, node)[0] == (reason, "it is an edge node, and clients may be using its own address")


@pytest.mark.parametrize("is_holder", [True, False])
def test_of_the_edge_nodes_with_a_floating_address_only_its_holder_stays(fleet: EdgeInstances, is_holder: bool) -> None:
    node = rent(fleet, a=1)
    fleet.apply("address/front", {"ip": IP})
    if not is_holder:
        fleet.ranks = {}  # VRRP breaks a tie in favor of the first node
        fleet.join_own()
        fleet.ranks[node] = Rank(IP)
    fleet.apply("edge/edge", {"nodes": "", "address": "front"})
    fleet.advance(3)
    if is_holder:
        fleet.join_own()
    holders = fleet.get("address/front").status.holders
    improve(fleet, "return")
    play(fleet)
    assert fleet.get("address/front").status.holders == holders == (node if is_holder else "n1",)
    if is_holder:
        assert why_it_stays(fleet, node) == (("return", "it holds address/front, whose open connections would break"),)
    else:
        assert history(fleet) == [("return", "done")]


def test_a_job_with_an_address_moves_only_if_it_opts_in(fleet: EdgeInstances) -> None:
    fleet.apply("address/ingest", {"ip": IP})
    node = rent(fleet, a=1)
    run(fleet, "a", address="ingest", **OVERLAP)
    fleet.advance(10)
    fleet.join_own()
    improve(fleet, "return")
    play(fleet)
    assert history(fleet) == []
    problem = "job/a/primary/web is not movable; set `movable: true` if its address's open connections may break"
    assert why_it_stays(fleet, node) == (("return", problem),)
    run(fleet, "a", address="ingest", movable=True, **OVERLAP)
    fleet.advance(300, step=100)
    play(fleet)
    assert (history(fleet), fleet.get("address/ingest").status.holders) == ([("return", "done")], ("n1",))


def test_a_job_with_an_elastic_ip_stays(fleet: EdgeInstances) -> None:
    def unreachable(*_: Any) -> None:
        raise CallFailed("UNKNOWN", "the connection was closed")

    fleet.ec2 = unreachable
    fleet.apply("address/ingest", {"aws": {"region": "eu-central-1", "allocation": "eipalloc-0a1b"}})
    run(fleet, "a", address="ingest", movable=True, **OVERLAP)
    node = boot(fleet, "a")
    fleet.join_own()
    improve(fleet, "return")
    play(fleet)
    assert history(fleet) == []
    assert why_it_stays(fleet, node) == (("return", "job/a/primary/web has an Elastic IP"),)
