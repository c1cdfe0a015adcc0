"""Every path that places a job gets the same rules, diagnosis and replay."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.planning.explanation import explain
from rmctl.controllers.planning.replay import DECISIONS, replay
from rmctl.store import events
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.cloud_stage import Clouds
from tests.support.elastic_fleet import DRIVERS, ElasticFleet, elastic_fleet


@pytest.fixture
def fleet(tmp_path: Path, clouds: Clouds) -> Iterator[ElasticFleet]:
    with elastic_fleet(tmp_path, clouds) as fleet:
        fleet.apply("pool/local", a_pool())
        yield fleet


def job(name: str, vcpu: float = 1, **fields: object) -> dict:
    return a_job_entry(name, requirements={"requiredCapacity": vcpu}, **fields)


def nodes(fleet: ElasticFleet) -> dict[str, str | None]:
    return {each.name: each.status.node if each.status.phase == "running" else None for each in fleet.list("job")}


def replays(fleet: ElasticFleet) -> list[bool | None]:
    with fleet.store.read() as tx:
        decisions = (event for event in events.list_for(tx, limit=1000) if event.type in DECISIONS)
        return [replay(tx, event.id, fleet.manager.fleet).equal for event in decisions]


def lose(fleet: ElasticFleet, node: str) -> None:
    fleet.disconnect(node)
    fleet.advance(90, step=5)


@pytest.mark.parametrize("cause", ["drain", "loss", "crash"])
def test_a_primary_that_is_placed_again_avoids_its_backup(fleet: ElasticFleet, cause: str) -> None:
    for name in "abc":
        fleet.join(name, 4)
    fleet.apply("bundle/tv", a_bundle(job("enc"), resiliencePolicy={"sameNode": "forbid"}))
    assert nodes(fleet) == {"tv.primary.enc": "a", "tv.backup.enc": "b"}
    match cause:
        case "drain":
            fleet.apply("drain/a", {"node": "a"})
        case "loss":
            lose(fleet, "a")
        case _:
            fleet.exit("job/tv/primary/enc", 1)
    fleet.advance(15)
    assert (nodes(fleet), set(replays(fleet))) == ({"tv.primary.enc": "c", "tv.backup.enc": "b"}, {True})


def test_a_primary_shares_its_backups_node_rather_than_stay_down(fleet: ElasticFleet) -> None:
    for name in "ab":
        fleet.join(name, 4)
    fleet.apply("bundle/tv", a_bundle(job("enc"), resiliencePolicy={"sameNode": "forbid"}))
    lose(fleet, "a")
    assert set(nodes(fleet).values()) == {"b"}


@pytest.mark.parametrize(("priority", "expected"), [(0, ("n3", "n2")), (1, ("n2", None))])
def test_a_lost_nodes_jobs_recover_by_priority_and_then_largest_first(
    fleet: ElasticFleet, priority: int, expected: tuple
) -> None:
    pool = a_pool()
    pool["tiers"][0]["packingStrategy"] = "spread"
    fleet.apply("pool/local", pool)
    fleet.join("n1", 4)
    fleet.apply("bundle/a", a_bundle(job("j", 1), priority=priority))
    fleet.apply("bundle/b", a_bundle(job("j", 3)))
    fleet.join("n2", 3)
    fleet.join("n3", 1)
    lose(fleet, "n1")
    assert tuple(nodes(fleet).values()) == expected


def test_a_gangs_decisions_are_replayed(fleet: ElasticFleet) -> None:
    fleet.join("a", 4)
    fleet.apply("bundle/g", a_bundle(job("t", 3, count=2, gang=True)))
    fleet.join("b", 4)
    fleet.advance(2)
    assert (set(nodes(fleet).values()), replays(fleet)) == ({"a", "b"}, [True, True])


def test_a_gang_gets_the_diagnosis_of_a_single_job(fleet: ElasticFleet) -> None:
    fleet.join("a", 4, drivers=DRIVERS[:1])
    fleet.apply("bundle/g", a_bundle(job("t", count=2, gang=True, image="train:1")))
    fleet.advance(2)
    assert "install Docker or Podman on a node" in fleet.condition("job/g/primary/t")[1]


@pytest.mark.parametrize(("size", "helps"), [(2, True), (3, False)])
def test_advice_for_a_gang_makes_every_member_fit(fleet: ElasticFleet, size: int, helps: bool) -> None:
    for name in "ab":
        fleet.join(name, 4)
    fleet.apply("node/b", {"cordoned": True})
    fleet.apply("bundle/g", a_bundle(job("t", 3, count=size, gang=True)))
    with fleet.store.read() as tx:
        advice = explain(FleetReader(tx, fleet.manager.fleet, 0.0), fleet.get("job/g/primary/t")).would_fit
    assert ("rmctl uncordon b" in [suggestion.command for suggestion in advice]) == helps
