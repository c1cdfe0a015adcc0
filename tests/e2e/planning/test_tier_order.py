"""Tiers are an order of cost, and resilience comes first: for the planner, for spares, and for a plan's advice."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.api.http.problems import Problem
from tests.fixtures.controller_fleets import fleet_that_tolerates_silence  # noqa: F401
from tests.support.api_user import ApiUser
from tests.support.builders import a_bundle, a_job_entry
from tests.support.cloud_sites import Reservation
from tests.support.elastic_fleet import FIXED, SMALL, ElasticFleet, a_tier
from tests.support.improving import (
    NEW_IMAGE,
    OVERLAP,
    POOL,
    XLARGE,
    boot,
    findings,
    history,
    improve,
    play,
    rent,
    roll,
    run,
)

SPARES = "spare-pool/local"
SPOT = a_tier("spot", launchMode="spot", candidateInstanceTypes=[SMALL | {"pricePerHour": 0.03}])
RESERVED = a_tier(
    "reserved",
    launchMode="reserved",
    maxNodes=1,
    idleSeconds=5,
    machine={"image": "ami-12c6146b", "capacityReservation": "cr-0123456789abcdef0"},
)
ON_DEMAND = a_tier("on-demand")


@pytest.fixture(autouse=True)
def capacity_reservation(fleet: ElasticFleet) -> None:
    fleet.site.reservations["cr-0123456789abcdef0"] = Reservation("m5.large", "eu-central-1a")


def a_channel(**policy: str) -> Any:
    entry = a_job_entry(requirements={"requiredCapacity": 2}, **OVERLAP)
    return a_bundle(entry, resiliencePolicy={"sameNode": "forbid", **policy})


def spares(**fields: Any) -> Any:
    return {"pool": "local", "targetCount": 2, "shape": {"instanceType": "m5.large", "region": "eu-central-1"}} | fields


def tiers_of_jobs(fleet: ElasticFleet) -> list[str]:
    return sorted(job.status.tier for job in fleet.list("job"))


def tiers_of_spares(fleet: ElasticFleet) -> list[str]:
    return sorted(node.spec.tier for node in fleet.list("node") if node.is_spare and node.status.phase == "running")


@pytest.mark.parametrize("reason", ["spot", "earlierTier", "outdated"])
def test_the_planner_leaves_one_replica_on_a_durable_instance(fleet: ElasticFleet, reason: str) -> None:
    fleet.apply(POOL, {"tiers": [ON_DEMAND]})
    fleet.apply("bundle/a", a_channel())
    boot(fleet, "a")
    fleet.apply(POOL, {"tiers": [SPOT, ON_DEMAND | {"machine": NEW_IMAGE}]})
    improve(fleet, reason)
    roll(fleet)
    assert tiers_of_jobs(fleet) == ["on-demand", "spot"]
    assert reason == "outdated" or "bundle/a would have no durable replica" in findings(fleet)[0]


def test_apply_does_not_warn_if_a_replica_would_be_durable(fleet: ElasticFleet) -> None:
    fleet.apply(POOL, {"tiers": [RESERVED, SPOT]})
    fleet.apply("pool/durable", {"tiers": [ON_DEMAND]})
    assert ApiUser(fleet).apply("bundle/a", a_channel()).warnings == ()
    assert ApiUser(fleet).apply("bundle/b", a_channel(pool="durable")).warnings == ()


@pytest.mark.parametrize("idle_seconds", [5, 100_000], ids=["terminated", "idle"])
def test_jobs_return_to_a_reservation_that_has_become_free(fleet: ElasticFleet, idle_seconds: int) -> None:
    fleet.apply(POOL, {"tiers": [RESERVED | {"idleSeconds": idle_seconds}, ON_DEMAND]})
    rent(fleet, a=2, b=2, c=2)
    fleet.delete("bundle/a")
    fleet.advance(120, step=30)
    improve(fleet, "return", "spot", "consolidate")
    play(fleet)
    assert findings(fleet)[-1] == "is not enabled; tier reserved has 1 unused reserved instance"
    improve(fleet, "earlierTier", "consolidate")
    roll(fleet)
    assert history(fleet) == [("earlierTier", "done")]
    assert tiers_of_jobs(fleet) == ["on-demand", "reserved"]
    assert findings(fleet)[0].endswith("tier reserved cannot launch an instance: it has reached maxNodes")


def test_an_earlier_tier_may_be_your_own_machines_but_not_a_dearer_instance(fleet: ElasticFleet) -> None:
    fleet.apply(POOL, {"tiers": [ON_DEMAND]})
    rent(fleet, a=2, b=2)
    fleet.apply(POOL, {"tiers": [FIXED, SPOT | {"candidateInstanceTypes": [XLARGE]}, ON_DEMAND]})
    fleet.join("own")
    improve(fleet, "earlierTier")
    roll(fleet)
    assert tiers_of_jobs(fleet) == ["on-demand", "own"]


def test_spares_come_from_later_tiers_only_if_they_are_listed(fleet: ElasticFleet) -> None:
    fleet.apply(POOL, {"tiers": [RESERVED, ON_DEMAND]})
    fleet.apply(SPARES, spares())
    fleet.advance(30, step=15)
    assert tiers_of_spares(fleet) == ["reserved"]
    assert fleet.condition(SPARES, "Underflow")[1].endswith("set `tiers: [reserved, on-demand]` in the spare-pool")
    ApiUser(fleet).apply(SPARES, spares(tiers=["reserved", "on-demand"]))
    fleet.advance(30, step=15)
    assert tiers_of_spares(fleet) == ["on-demand", "reserved"]


def test_a_spare_is_launched_as_soon_as_its_full_tier_loses_an_instance(fleet: ElasticFleet) -> None:
    fleet.apply(POOL, {"tiers": [RESERVED]})
    rent(fleet, a=2)
    fleet.apply(SPARES, spares(targetCount=1))
    fleet.delete("bundle/a")
    fleet.advance(45, step=5)
    assert tiers_of_spares(fleet) == ["reserved"]


def test_spares_skip_a_tier_with_insufficient_capacity(fleet: ElasticFleet) -> None:
    fleet.cloud.full.add("eu-central-1b")
    fleet.apply(POOL, {"tiers": [SPOT | {"zones": ["eu-central-1b"]}, ON_DEMAND]})
    fleet.apply(SPARES, spares(tiers=["spot", "on-demand"]))
    fleet.advance(105, step=15)
    assert tiers_of_spares(fleet) == ["on-demand"] * 2


@pytest.mark.parametrize("is_cordoned", [False, True])
def test_a_recovering_job_prefers_a_spare_in_a_later_tier(fleet: ElasticFleet, is_cordoned: bool) -> None:
    fleet.apply(POOL, {"tiers": [SPOT, ON_DEMAND]})
    fleet.apply(SPARES, spares(tiers=["on-demand"]))
    run(fleet, "a", requirements={"onRuntimeFailure": "preferSpare"})
    fleet.apply(f"node/{boot(fleet, 'a')}", {"cordoned": is_cordoned})
    assert tiers_of_jobs(fleet) == ["spot"]
    fleet.exit("job/a/primary/web", 1)
    fleet.advance(6, step=6)
    assert tiers_of_jobs(fleet) == ["on-demand"]


@pytest.mark.parametrize(
    ("tiers", "problem"),
    [
        (["own"], '"own" is not an elastic tier of pool local: spot, large'),
        (["spot", "spot"], 'duplicate value "spot"'),
        (["spot", "large"], '"m5.large" is not an instance type of tier large'),
        ([], "spec.tiers"),
    ],
)
def test_unusable_spare_tiers_are_refused(fleet: ElasticFleet, tiers: list[str], problem: str) -> None:
    fleet.apply(POOL, {"tiers": [FIXED, SPOT, a_tier("large", candidateInstanceTypes=[XLARGE])]})
    with pytest.raises(Problem, match=problem):
        ApiUser(fleet).apply(SPARES, spares(tiers=tiers))


def test_a_plan_names_a_slightly_smaller_request_that_fits_a_cheaper_type(fleet: ElasticFleet) -> None:
    def plan(memory: int, vcpu: int = 1) -> Any:
        requirements = {"requiredMemoryMiB": memory, "requiredCapacity": vcpu}
        return fleet.plan(a=a_bundle(a_job_entry(requirements=requirements)))[0]

    fleet.apply(POOL, {"tiers": [a_tier(candidateInstanceTypes=[SMALL, XLARGE | {"memoryMiB": 8192}])]})
    assert plan(4551).warnings == (
        "would fit m5.large at 0.1 per hour, instead of c6i.xlarge at 0.17 per hour, with requiredMemoryMiB: 4096",
    )
    assert "m5.large" in plan(4096).message
    assert [plan(4096).warnings, plan(4552).warnings, plan(4200, vcpu=3).warnings] == [(), (), ()]
