"""A pool's totals count only its available nodes, in its status, in `top`, on the pages and in the usage history."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from rmctl.api.http.pages.fleet import fleet as fleet_page
from rmctl.api.http.pages.overview import overview
from rmctl.cli.views.claims import node_table, pool_table
from rmctl.controllers.fleet.status_index import StatusIndex
from rmctl.resources.devices import Device
from rmctl.store.capacity import usage
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.cloud_stage import Clouds
from tests.support.elastic_fleet import ElasticFleet, elastic_fleet

POOL = "pool/local"


@pytest.fixture
def fleet(tmp_path: Path, clouds: Clouds) -> Iterator[ElasticFleet]:
    """Two nodes, each with a GPU and a pinned job."""
    with elastic_fleet(tmp_path, clouds) as fleet:
        fleet.apply(POOL, a_pool())
        for name, vcpu, claimed in (("n1", 8, 6), ("n2", 4, 1)):
            fleet.join(name, vcpu, devices=(Device("gpu0", "gpu"),))
            entry = a_job_entry(node=name, requirements={"requiredCapacity": claimed})
            fleet.apply(f"bundle/{name}", a_bundle(entry))
        yield fleet


def documents(fleet: ElasticFleet, kind: str) -> list[Any]:
    return [
        {"metadata": {"name": each.name}, "spec": each.document, "status": each.status.model_dump(by_alias=True)}
        for each in fleet.list(kind)
    ]


def break_agent(fleet: ElasticFleet, name: str) -> None:
    agent = fleet.agents[name]
    fleet.disconnect(name)
    fleet._connect(replace(agent, inventory=replace(agent.inventory, problem="its disk is full")))


@pytest.mark.parametrize(
    ("fail", "seconds", "reason"),
    [(ElasticFleet.disconnect, 30, "unreachable"), (break_agent, 10, "not ready")],
    ids=["silent", "broken"],
)
def test_every_total_leaves_out_an_unavailable_node(fleet: ElasticFleet, fail: Any, seconds: int, reason: str) -> None:
    fail(fleet, "n1")
    fleet.advance(seconds, step=5)
    status = fleet.get(POOL).status
    assert (status.node_count, status.unavailable_nodes, status.used_capacity_fraction) == (2, 1, 0.25)
    assert fleet.condition(POOL) == ("HasCapacity", "1 of 2 nodes available, 1 of 4 vCPU claimed")
    tiers = next(section for section in fleet.why(POOL).sections if section.title == "Tiers")
    assert tiers.rows == (("local", "2 nodes, 1 unavailable", "3 vCPU free", ""),)
    pools, nodes = documents(fleet, "pool"), documents(fleet, "node")
    assert pool_table(pools, nodes)[1] == ("local", "1 of 4", "25%", "0 of 1", "0%", "1 of 2", "0", "vcpu 25%")
    assert [row[:3] for row in node_table(nodes)[1:]] == [("n1", "6 of 8", reason), ("n2", "1 of 4", "25%")]
    fleet.write(usage.record)
    with fleet.store.read() as tx:
        lines = StatusIndex().read(tx)
        summary, page = overview(tx, lines), fleet_page(tx, lines, "vcpu")
        assert usage.peaks(tx, 3600, 1) == {"local": [(4000, 1000)]}
    assert [tile[:3] for tile in summary.figures if "claimed" in tile.title] == [("vCPU claimed", "25%", "1 of 4")]
    assert [(pool.nodes, pool.unavailable, pool.free) for pool in summary.pools] == [(2, 1, "3")]
    (tier,) = page.pools[0].tiers
    assert tier[1:5] == ("1 of 2 nodes available", "1 of 4 vCPU claimed", "3 vCPU and 4 GiB", "0 of 1 GPUs claimed")
    assert [(model.number, model.free) for model in page.devices] == [(1, 1)]


def test_a_pool_without_an_available_node_is_not_ready_until_one_returns(fleet: ElasticFleet) -> None:
    agent = fleet.agents["n2"]
    fleet.disconnect("n1")
    fleet.disconnect("n2")
    fleet.advance(90, step=10)
    assert fleet.condition(POOL) == ("NodesUnavailable", "0 of 2 nodes available, 2 jobs waiting")
    with fleet.store.read() as tx:
        assert [pool.unschedulable for pool in overview(tx, StatusIndex().read(tx)).pools] == [2]
    fleet._connect(agent)
    fleet.advance(10, step=5)
    assert fleet.condition(POOL) == ("HasCapacity", "1 of 2 nodes available, 1 of 4 vCPU claimed, 1 job waiting")


def test_top_counts_the_waiting_jobs_of_a_pool_without_a_queue_as_unschedulable() -> None:
    plain = {"metadata": {"name": "a"}, "status": {"waitingJobs": 3}}
    queued = {"metadata": {"name": "b"}, "status": {"queue": {"queuedJobs": 2, "unschedulableJobs": 1}}}
    assert [row[5:7] for row in pool_table([plain, queued], [])] == [
        ("QUEUED", "UNSCHEDULABLE"),
        ("-", "3"),
        ("2", "1"),
    ]
