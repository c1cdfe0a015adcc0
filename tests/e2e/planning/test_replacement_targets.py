"""Where the planner takes jobs: paid capacity first, the earliest tier, and never all members into one zone."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.resources.devices import Device
from rmctl.resources.durations import HOUR
from tests.fixtures.controller_fleets import fleet_that_tolerates_silence  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry
from tests.support.elastic_fleet import FIXED, SMALL, ZONES, ElasticFleet, a_tier
from tests.support.improving import (
    DOUBLE,
    NEW_IMAGE,
    OVERLAP,
    POOL,
    XLARGE,
    boot,
    cost,
    findings,
    history,
    improve,
    instances,
    play,
    rent,
    roll,
    run,
    set_tier,
    state,
    sweep,
)

A, B, C = ZONES
NIGHT = pytest.mark.night
LAST_MEMBER = f"its entry's last member outside zone {A}"


def places(fleet: ElasticFleet) -> list[str]:
    """The tier of each job's instance, or the name of its fixed node."""
    nodes = (fleet.get(f"node/{job.status.node}") for job in fleet.list("job"))
    return [node.spec.tier if node.spec.instance else node.name for node in nodes]


def zones(fleet: ElasticFleet, bundle: str = "web") -> list[str]:
    return sorted(job.status.zone for job in fleet.list("job") if job.spec.bundle == bundle)


def set_spot_and_on_demand(fleet: ElasticFleet, *, spot_first: bool = True, **spot: Any) -> None:
    cheap = [SMALL | {"pricePerHour": 0.03}]
    tiers = [
        a_tier("spot", launchMode="spot", candidateInstanceTypes=cheap, maxAgeHours=24, **spot),
        a_tier("demand", zones=[B], maxAgeHours=24),
    ]
    fleet.apply(POOL, {"tiers": [FIXED, *(tiers if spot_first else tiers[::-1])]})


def wait_a_day(fleet: ElasticFleet) -> None:
    fleet.advance(24 * HOUR, step=12 * HOUR)


# Paid capacity first


@pytest.mark.parametrize(
    "reasons", [["outdated"], pytest.param(["outdated", "consolidate"], marks=NIGHT)], ids=" ".join
)
def test_a_larger_type_is_launched_once_for_the_jobs_of_four_small_instances(fleet: ElasticFleet, reasons) -> None:
    set_tier(fleet, SMALL)
    rent(fleet, a=2, b=2, c=2, d=2)
    set_tier(fleet, DOUBLE)
    improve(fleet, *reasons)
    roll(fleet)
    assert (instances(fleet), cost(fleet), len(fleet.cloud.instances)) == (["m5.2xlarge"], 0.4, 5)
    assert [job.status.moves_made for job in fleet.list("job")] == [1] * 4


@pytest.mark.parametrize("reasons", [["outdated"], pytest.param(["outdated", "return"], marks=NIGHT)], ids=" ".join)
def test_an_empty_machine_of_your_own_takes_the_jobs_without_a_launch(fleet: ElasticFleet, reasons) -> None:
    set_tier(fleet, SMALL)
    rent(fleet, a=2, b=2)
    fleet.join("n1", 8)
    set_tier(fleet, SMALL, machine=NEW_IMAGE)
    improve(fleet, *reasons)
    roll(fleet)
    assert (places(fleet), len(fleet.cloud.instances), cost(fleet)) == (["n1", "n1"], 2, 0)


def test_an_instance_is_launched_only_for_the_jobs_that_fit_nowhere(fleet: ElasticFleet) -> None:
    set_tier(fleet)
    rent(fleet, a=2, b=2)
    fleet.join("n1", 2)
    set_tier(fleet, SMALL, DOUBLE)
    improve(fleet, "outdated")
    roll(fleet)
    assert (sorted(places(fleet)), instances(fleet)) == (["cloud", "n1"], ["m5.large"])


def test_colocated_jobs_that_fit_nowhere_together_share_the_new_instance(fleet: ElasticFleet) -> None:
    set_tier(fleet)
    needs = {"requirements": {"requiredCapacity": 1}, **OVERLAP}
    fleet.apply("bundle/tv", a_bundle(a_job_entry(**needs), a_job_entry("side", coLocateWith=["web"], **needs)))
    boot(fleet, "tv")
    fleet.join("n1", 1)
    set_tier(fleet, machine=NEW_IMAGE)
    improve(fleet, "outdated")
    roll(fleet)
    assert (places(fleet), history(fleet)) == (["cloud", "cloud"], [("outdated", "done")])


def test_an_instance_is_launched_if_free_capacity_is_needed_to_survive_a_loss(fleet: ElasticFleet) -> None:
    set_tier(fleet, SMALL)
    rent(fleet, a=2)
    fleet.join("n1", 2)
    fleet.apply(POOL, {"survive": {"nodes": 1, "launch": False}})
    set_tier(fleet, SMALL, machine=NEW_IMAGE)
    improve(fleet, "outdated")
    roll(fleet)
    assert (places(fleet), history(fleet)) == (["cloud"], [("outdated", "done")])


# Headroom


@pytest.mark.parametrize(
    ("tier", "limits", "advice"),
    [({"maxNodes": 2}, {}, "raise maxNodes to 3"), ({}, {"spendPerHour": 0.25}, "raise spendPerHour to 0.3")],
    ids=["maxNodes", "spendPerHour"],
)
def test_a_pool_at_its_limit_needs_headroom_or_free_capacity(fleet: ElasticFleet, tier, limits, advice) -> None:
    set_tier(fleet, SMALL)
    rent(fleet, a=2, b=2)
    fleet.apply(POOL, {"limits": limits})
    set_tier(fleet, SMALL, machine=NEW_IMAGE, **tier)
    improve(fleet, "outdated")
    roll(fleet)
    assert (history(fleet), f"needs headroom ({advice})" in findings(fleet)[0]) == ([], True)
    fleet.join("n1", 2)
    roll(fleet)
    assert sorted(places(fleet)) == ["cloud", "n1"]
    assert [instance.request.image for instance in fleet.cloud.live_instances] == [NEW_IMAGE["image"]]


# The earliest tier


def test_a_full_spot_tier_is_not_replaced_with_on_demand_instances(fleet: ElasticFleet) -> None:
    set_spot_and_on_demand(fleet, maxNodes=2)
    rent(fleet, a=2, b=2)
    improve(fleet, "outdated", "consolidate")
    wait_a_day(fleet)
    roll(fleet)
    assert (places(fleet), cost(fleet)) == (["spot", "spot"], 0.06)
    assert "tier spot cannot launch an instance: it has reached maxNodes, and needs headroom" in findings(fleet)[0]
    set_spot_and_on_demand(fleet, maxNodes=3)
    roll(fleet)
    assert (places(fleet), cost(fleet), history(fleet)) == (["spot", "spot"], 0.06, [("outdated", "done")] * 2)


@pytest.mark.parametrize(("is_back_in_stock", "tier"), [(True, "spot"), (False, "demand")])
def test_a_job_that_fell_back_to_on_demand_returns_with_its_replacement(fleet, is_back_in_stock, tier) -> None:
    set_spot_and_on_demand(fleet)
    fleet.cloud.full.add(A)
    rent(fleet, a=2)
    boot(fleet, "a")
    if is_back_in_stock:
        fleet.cloud.full.clear()
    improve(fleet, "outdated", "return", "consolidate")
    play(fleet, rounds=2, pause=HOUR)
    assert (places(fleet), history(fleet)) == (["demand"], [])
    wait_a_day(fleet)
    play(fleet, rounds=2, pause=2 * HOUR)
    assert (places(fleet), history(fleet)[0]) == ([tier], ("outdated", "done"))


@pytest.mark.parametrize(("spot_first", "expected"), [(True, ["spot", "spot"]), (False, ["spot", "demand"])])
def test_free_spot_capacity_is_used_only_if_the_scheduler_prefers_spot(fleet, spot_first, expected) -> None:
    set_spot_and_on_demand(fleet, spot_first=False)
    rent(fleet, b=1.5)
    fleet.advance(20 * HOUR, step=20 * HOUR)
    set_spot_and_on_demand(fleet)
    rent(fleet, a=0.5)
    set_spot_and_on_demand(fleet, spot_first=spot_first)
    improve(fleet, "outdated")
    fleet.advance(5 * HOUR, step=5 * HOUR)
    roll(fleet)
    assert (places(fleet), history(fleet)) == (expected, [("outdated", "done")])


def test_a_halt_in_an_earlier_tier_does_not_hold_up_a_later_one(fleet: ElasticFleet) -> None:
    def set_tiers(*, first: Any, second: Any) -> None:
        fleet.apply(POOL, {"tiers": [FIXED, a_tier("first", **first), a_tier("second", **second)]})

    set_tiers(first={"maxNodes": 1}, second={})
    rent(fleet, a=2, b=2)
    improve(fleet, "outdated")
    changed = {"machine": NEW_IMAGE, "candidateInstanceTypes": [DOUBLE]}
    set_tiers(first=changed, second={})
    play(fleet)
    fleet.exit("job/a/primary/web", 1)
    set_tiers(first=changed, second={"machine": NEW_IMAGE | {"setup": "true"}})
    roll(fleet)
    halted = [rollout.tier for rollout in state(fleet).rollouts if rollout.halt]
    assert (halted, places(fleet)[1], history(fleet)) == (["first"], "second", [("outdated", "done")] * 2)


def test_a_later_tier_takes_the_jobs_that_no_longer_fit_their_own(fleet: ElasticFleet) -> None:
    set_tier(fleet)
    rent(fleet, a=3)
    fleet.apply(POOL, {"tiers": [FIXED, a_tier("cloud"), a_tier("large", candidateInstanceTypes=[DOUBLE])]})
    improve(fleet, "outdated")
    roll(fleet)
    assert places(fleet) == ["large"]


# Back to spot


def fall_back(fleet: ElasticFleet, **spot: Any) -> None:
    set_spot_and_on_demand(fleet, **spot)
    fleet.cloud.full.update((A, C))
    rent(fleet, a=1)
    boot(fleet, "a")
    fleet.advance(HOUR, step=HOUR)
    assert places(fleet) == ["demand"]


def test_a_job_returns_to_spot_once_any_zone_is_in_stock_and_a_shortage_is_tried_hourly(fleet: ElasticFleet) -> None:
    fall_back(fleet, zones=[A, C])
    improve(fleet, "spot", "consolidate")
    play(fleet, rounds=3, pause=900)
    assert (places(fleet), history(fleet)) == (["demand"], [("spot", "failed")])
    assert "InsufficientInstanceCapacity" in findings(fleet)[0]
    fleet.cloud.full.remove(C)
    play(fleet, rounds=3, pause=HOUR)
    assert (places(fleet), cost(fleet), history(fleet)) == (["spot"], 0.03, [("spot", "done"), ("spot", "failed")])


@NIGHT
def test_a_job_returns_to_free_spot_capacity_without_a_launch(fleet: ElasticFleet) -> None:
    fall_back(fleet)
    fleet.cloud.full.clear()
    rent(fleet, b=1)
    improve(fleet, "spot")
    play(fleet)
    assert (places(fleet), cost(fleet), len(fleet.cloud.instances)) == (["spot", "spot"], 0.03, 2)


@NIGHT
@pytest.mark.parametrize("obstacle", ["after a spot tier", "no cheaper spot type", "is not movable", "quietSeconds"])
def test_a_job_stays_on_demand(fleet: ElasticFleet, obstacle: str) -> None:
    fall_back(fleet)
    fleet.cloud.full.clear()
    if obstacle == "after a spot tier":
        set_spot_and_on_demand(fleet, spot_first=False)
    elif obstacle == "no cheaper spot type":
        fleet.apply(POOL, {"tiers": [FIXED, a_tier("spot", launchMode="spot"), a_tier("demand", zones=[B])]})
    elif obstacle == "is not movable":
        run(fleet, "a", movable=False, **OVERLAP)
    improve(fleet, "spot", quietSeconds=9000 if obstacle == "quietSeconds" else 0)
    play(fleet)
    assert history(fleet) == []
    assert obstacle in findings(fleet)[0]


# Smaller types


@pytest.mark.parametrize("sizes", [(2, 2), pytest.param((2, 1.5, 1, 1, 0.5), marks=NIGHT)])
def test_a_large_instance_is_replaced_with_several_small_ones(fleet: ElasticFleet, sizes: tuple[float, ...]) -> None:
    set_tier(fleet, DOUBLE)
    rent(fleet, **dict(zip("abcde", sizes, strict=False)))
    fleet.apply(POOL, {"tiers": [FIXED, a_tier("cloud"), a_tier("large", candidateInstanceTypes=[DOUBLE])]})
    improve(fleet, "outdated")
    roll(fleet)
    assert instances(fleet) == ["m5.large"] * int(sum(sizes) / 2)
    assert {job.status.moves_made for job in fleet.list("job")} == {1}
    assert [(each.phase, each.replaced) for each in state(fleet).rollouts] == [("idle", 1)]


@NIGHT
def test_colocated_jobs_stay_together_when_a_tier_with_a_smaller_type_takes_over(fleet: ElasticFleet) -> None:
    set_tier(fleet, DOUBLE)
    needs = {"requirements": {"requiredCapacity": 1}, **OVERLAP}
    fleet.apply("bundle/tv", a_bundle(a_job_entry(**needs), a_job_entry("side", coLocateWith=["web"], **needs)))
    rent(fleet, a=1)
    fleet.apply(POOL, {"tiers": [FIXED, a_tier("small")], "survive": {"nodes": 1}})
    improve(fleet, "outdated")
    roll(fleet)
    assert (instances(fleet), history(fleet)) == (["m5.large"] * 2, [("outdated", "done")] * 2)


# Causes and remedies


def test_a_job_that_fits_no_type_is_named_and_nothing_is_launched_for_the_others(fleet: ElasticFleet) -> None:
    set_tier(fleet, DOUBLE)
    rent(fleet, a=3, b=2)
    set_tier(fleet, SMALL)
    improve(fleet, "outdated")
    roll(fleet)
    _, message = fleet.condition(POOL, "Stalled")
    assert "no instance type is large enough for job/a/primary/web (add a larger type to the tier)" in message
    assert "rmctl drain" not in message
    assert history(fleet) == []
    set_tier(fleet, SMALL, XLARGE)
    roll(fleet)
    assert instances(fleet) == ["c6i.xlarge", "m5.large"]


def test_a_replacement_during_an_outage_names_the_outage(fleet: ElasticFleet) -> None:
    set_tier(fleet, SMALL)
    rent(fleet, a=2)
    fleet.cloud.outages["eu-central-1"] = "LATER"
    set_tier(fleet, SMALL, machine=NEW_IMAGE)
    improve(fleet, "outdated")
    degraded, stalls = set(), set()
    for _ in range(40):
        sweep(fleet)
        fleet.advance(15, step=15)
        degraded.add(fleet.condition(POOL, "ProviderDegraded"))
        stalls.add(fleet.condition(POOL, "Stalled"))
    assert "Unreachable" in {reason for reason, _ in degraded - {None}}
    assert {"IncorrectInstanceState" in message for _, message in stalls - {None}} == {True}
    assert "rmctl drain" not in str(stalls)
    fleet.cloud.outages.clear()
    fleet.advance(900, step=100)
    roll(fleet)
    assert [instance.request.image for instance in fleet.cloud.live_instances] == [NEW_IMAGE["image"]]


@pytest.mark.parametrize("jobs", [{"a": 1, "b": 1}, pytest.param({"a": 2}, marks=NIGHT)], ids=["small", "large"])
def test_a_node_service_on_a_full_instance_suggests_the_drain_that_starts_it(fleet: ElasticFleet, jobs: Any) -> None:
    set_tier(fleet, SMALL)
    node = rent(fleet, **jobs)
    job = {"command": ["agent"], "requirements": {"requiredCapacity": 0.25}}
    fleet.apply("node-service/logs", {"pool": "local", "job": job})
    fleet.advance(2)
    _, message = fleet.condition("node-service/logs")
    assert message.endswith(f"run `rmctl drain {node}`")
    assert ("add a larger type" in message) == (len(jobs) == 1)
    if len(jobs) == 1:
        set_tier(fleet, SMALL, XLARGE)
    fleet.apply(f"drain/{node}", {"node": node})
    fleet.advance(60, step=6)
    assert fleet.is_running()
    assert fleet.condition("node-service/logs")[0] == "AllRunning"


# Zones


def spread_members(fleet: ElasticFleet, *member_zones: str) -> None:
    """Run one member of `web` per instance. Each instance has 1.5 vCPU free."""
    needs = {"requiredCapacity": 0.5}
    for count, zone in enumerate(member_zones, 1):
        set_tier(fleet, SMALL, zones=[zone])
        fleet.apply("bundle/web", a_bundle(a_job_entry(count=count, requirements=needs, **OVERLAP)))
        boot(fleet, "web")
        fleet.apply(f"bundle/filler{count}", a_bundle(a_job_entry(requirements={"requiredCapacity": 1.5})))
    for count in range(1, len(member_zones) + 1):
        fleet.delete(f"bundle/filler{count}")
    set_tier(fleet, SMALL, zones=sorted(set(member_zones)))
    assert zones(fleet) == sorted(member_zones)


def test_consolidation_leaves_the_last_member_outside_a_zone(fleet: ElasticFleet) -> None:
    spread_members(fleet, B, A, A)
    for job in fleet.list("job")[1:]:
        fleet.apply(f"bundle/on-{job.status.node}", a_bundle(a_job_entry(node=job.status.node)))
    fleet.apply(POOL, {"survive": {"zones": 1}})
    improve(fleet, "separate", "consolidate")
    play(fleet)
    assert (zones(fleet), LAST_MEMBER in findings(fleet)[1]) == ([A, A, B], True)


@pytest.mark.parametrize(("own_zone", "remaining"), [(A, 1), ("", 0)], ids=["same zone", "no zone"])
def test_return_leaves_the_last_member_outside_a_zone(fleet: ElasticFleet, own_zone: str, remaining: int) -> None:
    spread_members(fleet, B, A)
    for name in ("n1", "n2"):
        fleet.join(name, 1, zone=own_zone)
    fleet.apply(POOL, {"tiers": [FIXED | {"packingStrategy": "spread"}, a_tier("cloud", zones=[A, B])]})
    improve(fleet, "return")
    play(fleet, rounds=3)
    assert len(instances(fleet)) == remaining


def test_a_replacement_is_launched_outside_the_zone_of_the_other_members(fleet: ElasticFleet) -> None:
    spread_members(fleet, B, A, A)
    improve(fleet, "outdated")
    set_tier(fleet, SMALL, zones=[A])
    roll(fleet)
    assert (zones(fleet), LAST_MEMBER in findings(fleet)[0]) == ([A, A, B], True)
    set_tier(fleet, SMALL, zones=[A, C])
    roll(fleet)
    assert zones(fleet) == [A, A, C]


def test_make_room_leaves_the_last_member_outside_a_zone(fleet: ElasticFleet) -> None:
    def needing(gpus: int, **entry: Any) -> Any:
        return a_bundle(a_job_entry(requirements={"devices": [{"class": "gpu", "count": gpus}]}, **entry))

    fleet.apply(POOL, {"tiers": [FIXED | {"packingStrategy": "spread"}]})
    for name, zone, size in (("n1", A, 2), ("n2", A, 2), ("n3", B, 4)):
        fleet.join(name, 8, zone=zone, devices=tuple(Device(f"{name}-{index}", "gpu") for index in range(size)))
    fleet.apply("bundle/web", needing(1, count=3, **OVERLAP))
    fleet.apply("bundle/large", needing(4))
    improve(fleet, "makeRoom")
    play(fleet, rounds=2, pause=300)
    assert (zones(fleet), LAST_MEMBER in findings(fleet)[0]) == ([A, A, B], True)


def test_all_members_of_a_backup_may_leave_the_zone_of_their_primary(fleet: ElasticFleet) -> None:
    fleet.join("n1", 8, zone=A)
    fleet.join("n2", 8, zone=A)
    fleet.apply("bundle/web", a_bundle(a_job_entry(count=2), resiliencePolicy={"sameAz": "forbid"}))
    for name in ("n3", "n4"):
        fleet.join(name, 1, zone=B)
    improve(fleet, "separate")
    play(fleet, rounds=3)
    assert zones(fleet) == [A, A, B, B]
