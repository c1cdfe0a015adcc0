"""The planner fills a capacity reservation and updates a full one, on instances that take two minutes to boot."""

from __future__ import annotations

import re
from typing import Any

import pytest

from tests.fixtures.controller_fleets import empty_fleet  # noqa: F401
from tests.support.cloud_sites import Reservation
from tests.support.elastic_fleet import SMALL, ElasticFleet, a_tier
from tests.support.improving import NEW_IMAGE, OVERLAP, POOL, findings, history, improve, let_planner_finish, run, state

SPARES = "spare-pool/local"
RESERVATION = "cr-0123456789abcdef0"
OLD_IMAGE = "ami-12c6146b"
SPOT = a_tier("spot", launchMode="spot", candidateInstanceTypes=[SMALL | {"pricePerHour": 0.03}])
ON_DEMAND = a_tier("on-demand")


def reserved(image: str = OLD_IMAGE, **fields: Any) -> Any:
    return a_tier(
        "reserved", launchMode="reserved", machine={"image": image, "capacityReservation": RESERVATION}, **fields
    )


def fill(fleet: ElasticFleet, names: str, *tiers: Any) -> None:
    """Reserve one instance per channel, and start the channels."""
    fleet.boot_seconds = 120
    fleet.site.reservations[RESERVATION] = Reservation("m5.large", "eu-central-1a", count=len(names))
    fleet.apply(POOL, {"tiers": list(tiers)})
    for name in names:
        run(fleet, name, 2, **OVERLAP)
    fleet.advance(180, step=60)
    assert fleet.is_running()


def add_spares(fleet: ElasticFleet, count: int, *tiers: str) -> None:
    shape = {"instanceType": "m5.large", "region": "eu-central-1"}
    fleet.apply(SPARES, {"pool": "local", "targetCount": count, "shape": shape, "tiers": list(tiers)})
    fleet.advance(180, step=60)


def ready_spares(fleet: ElasticFleet) -> list[str]:
    nodes = fleet.manager.fleet.view.pool("local")
    return sorted(node.tier for node in nodes if node.unconsumed_spare and node.booted and not node.no_schedule)


def running(fleet: ElasticFleet) -> list[tuple[str, str]]:
    """The tier and image of each instance."""
    nodes = (fleet.get(f"node/{name}") for name in fleet.agents)
    return sorted((node.spec.tier, node.spec.instance.machine.image) for node in nodes)


@pytest.mark.parametrize("idle_seconds", [60, pytest.param(0, marks=pytest.mark.night)], ids=["terminated", "idle"])
def test_spares_return_to_an_empty_reservation_without_a_gap(fleet: ElasticFleet, idle_seconds: int) -> None:
    fill(fleet, "abc", reserved(maxNodes=3, idleSeconds=idle_seconds), ON_DEMAND)
    add_spares(fleet, 2, "reserved", "on-demand")
    assert ready_spares(fleet) == ["on-demand"] * 2
    fleet.delete("bundle/a")
    fleet.delete("bundle/b")
    improve(fleet, "consolidate")
    let_planner_finish(fleet)
    assert findings(fleet)[-1] == "is not enabled; tier reserved has 2 unused reserved instances"
    improve(fleet, "earlierTier")
    let_planner_finish(fleet, holds=lambda: len(ready_spares(fleet)) >= 2)
    assert ready_spares(fleet) == ["reserved"] * 2
    assert (len(fleet.cloud.live_instances), len(fleet.cloud.instances)) == (3, 7)


def test_spares_stay_within_their_own_tiers(fleet: ElasticFleet) -> None:
    fill(fleet, "a", reserved(maxNodes=1, idleSeconds=60), ON_DEMAND)
    add_spares(fleet, 1, "on-demand")
    fleet.delete("bundle/a")
    improve(fleet, "earlierTier")
    let_planner_finish(fleet)
    assert (ready_spares(fleet), history(fleet)) == (["on-demand"], [])


def test_a_spare_stays_if_the_reservation_refuses_its_successor(fleet: ElasticFleet) -> None:
    fill(fleet, "a", reserved(), ON_DEMAND)
    add_spares(fleet, 1, "reserved", "on-demand")
    fleet.advance(900, step=300)
    improve(fleet, "earlierTier")
    let_planner_finish(fleet, holds=lambda: ready_spares(fleet) == ["on-demand"])
    assert history(fleet) == [("earlierTier", "failed")]
    assert "tier reserved will be tried again at" in findings(fleet)[0]


@pytest.mark.parametrize(
    "limit", [{"maxNodes": 2}, pytest.param({}, marks=pytest.mark.night)], ids=["maxNodes", "refused by the provider"]
)
def test_a_full_reservation_gets_a_new_image_through_a_durable_tier(fleet: ElasticFleet, limit: Any) -> None:
    fill(fleet, "ab", reserved(**limit), SPOT | {"maxNodes": 0}, ON_DEMAND)
    fleet.apply(POOL, {"tiers": [reserved(NEW_IMAGE["image"], **limit), SPOT, ON_DEMAND]})
    improve(fleet, "outdated", "earlierTier")
    let_planner_finish(fleet, holds=lambda: all(job.status.phase == "running" for job in fleet.list("job")))
    fleet.advance(3600, step=1200)
    let_planner_finish(fleet)
    assert running(fleet) == [("reserved", NEW_IMAGE["image"])] * 2
    launched = [action.launch.tier for action in reversed(state(fleet).history) if action.phase == "done"]
    assert launched == ["on-demand", "reserved", "reserved"]
    assert fleet.condition(POOL, "Stalled") is None


@pytest.mark.parametrize(
    ("reasons", "later"),
    [
        (["outdated"], [ON_DEMAND]),
        pytest.param(["outdated", "earlierTier"], [SPOT], marks=pytest.mark.night),
        pytest.param(["outdated", "earlierTier"], [], marks=pytest.mark.night),
    ],
    ids=["without earlierTier", "only spot", "no later tier"],
)
def test_the_advice_for_a_full_reservation_gets_it_the_new_image(fleet: ElasticFleet, reasons: Any, later: Any) -> None:
    fill(fleet, "ab", reserved(maxNodes=2), *later)
    fleet.apply(POOL, {"tiers": [reserved(NEW_IMAGE["image"], maxNodes=2), *later]})
    improve(fleet, *reasons)
    let_planner_finish(fleet)
    reason, advice = fleet.condition(POOL, "Stalled")
    assert reason == "UpdateBlocked"
    assert "raise maxNodes" not in advice
    (node,) = re.findall(r"`rmctl drain (\S+)`", advice)
    if not later:
        assert "add an on-demand tier after it, which a drain needs too" in advice
        fleet.apply(
            POOL, {"tiers": [*fleet.get(POOL).document["tiers"], ON_DEMAND], "disruption": {"improve": ["outdated"]}}
        )
    fleet.apply(f"drain/{node}", {"node": node})
    let_planner_finish(fleet)
    assert [image for tier, image in running(fleet) if tier == "reserved"] == [NEW_IMAGE["image"]]
    assert fleet.is_running()
    assert fleet.condition(POOL, "Stalled") is None


def test_why_does_not_suggest_more_nodes_than_a_reservation_has(fleet: ElasticFleet) -> None:
    fill(fleet, "a", reserved(maxNodes=1), ON_DEMAND | {"maxNodes": 0})
    run(fleet, "b", 2)
    rows = [str(row) for section in fleet.why("job/b/primary/web").sections for row in section.rows]
    assert re.findall(r"tier (\S+) allowed", " ".join(rows)) == ["on-demand"]
