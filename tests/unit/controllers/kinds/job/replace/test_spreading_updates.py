"""Members that share a node go to new nodes when they are replaced."""

from __future__ import annotations

import pytest

from rmctl.resources.instants import rfc3339
from rmctl.resources.records.effect import PULL_REFUSED, Deferred
from tests.support.builders import a_bundle, a_job_entry
from tests.support.traffic_fleet import TRAFFIC_DRIVERS, traffic_fleet


@pytest.fixture
def fleet(tmp_path, clouds):
    with traffic_fleet(tmp_path, clouds) as fleet:
        fleet.set_up(1)
        yield fleet


def bundle(count: int = 3, image: str = "app:1", **fields) -> dict:
    entry = a_job_entry("web", image=image, count=count, **fields) | {"requirements": {"requiredCapacity": 0.1}}
    return {**a_bundle(), "jobs": [entry]}


def crowd(fleet, spec: dict, new_nodes: str = "bc") -> None:
    fleet.apply("bundle/shop", spec)
    fleet.wait(fleet.is_running, 30)
    for name in new_nodes:
        fleet.join(name, drivers=TRAFFIC_DRIVERS)


def restart(fleet) -> None:
    fleet.apply("bundle/shop", {"restartedAt": rfc3339(fleet.clock.time + 1)})


def nodes(fleet, runs: int = 2) -> str:
    """Wait until every member has started so often, and return their nodes."""
    starts = runs * len(fleet.list("job"))
    fleet.wait(lambda: sum(len(agent.starts) for agent in fleet.agents.values()) == starts, 120)
    fleet.wait(fleet.is_running, 30)
    return "".join(sorted(job.status.node for job in fleet.list("job")))


@pytest.mark.parametrize(("count", "strategy", "expected"), [(3, "backupFirst", "abc"), (6, "allAtOnce", "aabbcc")])
def test_a_restart_spreads_the_members(fleet, count, strategy, expected):
    crowd(fleet, bundle(count) | {"update": {"strategy": strategy}})
    restart(fleet)
    assert nodes(fleet) == expected


def test_a_new_image_spreads_them_and_the_next_update_moves_nobody(fleet):
    crowd(fleet, bundle(), "b")
    fleet.apply("bundle/shop", bundle(image="app:2"))
    assert nodes(fleet) == "aab"
    before = {job.name: job.status.node for job in fleet.list("job")}
    fleet.apply("bundle/shop", bundle(image="app:3"))
    nodes(fleet, 3)
    assert {job.name: job.status.node for job in fleet.list("job")} == before


def answer_pulls_on_new_nodes(fleet, monkeypatch, result) -> None:
    for name in "bc":
        monkeypatch.setattr(fleet.agents[name], "execute", lambda _command: result)


def test_no_member_stops_while_the_new_node_is_pulling(fleet, monkeypatch):
    crowd(fleet, bundle())
    answer_pulls_on_new_nodes(fleet, monkeypatch, Deferred("pulling app:1, 1 of 9 MB", 1.0))
    restart(fleet)
    fleet.advance(10)
    assert [instance.alive for instance in fleet.agents["a"].instances.values()] == [True] * 3
    monkeypatch.undo()
    assert nodes(fleet) == "abc"


@pytest.mark.parametrize("code", [PULL_REFUSED, "PULL_FAILED"])
def test_members_restart_in_place_if_the_new_nodes_cannot_pull(fleet, monkeypatch, code):
    crowd(fleet, bundle())
    answer_pulls_on_new_nodes(fleet, monkeypatch, Deferred("no such image", 1.0, code))
    restart(fleet)
    assert nodes(fleet) == "aaa"


@pytest.mark.parametrize("source", ["data", "/srv/data"])
def test_members_with_data_stay(fleet, source):
    crowd(fleet, bundle(container={"volumes": {"/data": source}}))
    restart(fleet)
    assert nodes(fleet) == "aaa"
