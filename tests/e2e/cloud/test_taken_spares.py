"""Taking a spare is a launch, and spares cover the failures that they are for."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.cli.views.losses import loss_lines
from rmctl.controllers.fleet import drains
from rmctl.controllers.planning.replay import replay
from rmctl.controllers.planning.survival_sweep import SurvivalSweeper
from rmctl.resources.durations import HOUR
from rmctl.resources.instants import rfc3339
from rmctl.resources.records.effect import NO_IMAGE, NO_PROGRAM, Deferred, Rejected
from tests.fixtures.controller_fleets import empty_fleet  # noqa: F401
from tests.support.array_fleet import ARRAY, array_fleet
from tests.support.builders import a_bundle, a_pool
from tests.support.elastic_fleet import BOOT_SECONDS, FIXED, ZONES, ElasticFleet, a_tier
from tests.support.improving import POOL, nodes_of, run

SPARES, JOB, REGION = "spare-pool/local", "job/a/primary/web", "eu-central-1"
PREFER = {"onRuntimeFailure": "preferSpare", "maxRestartsPerHour": 100}
variant = pytest.mark.night


def set_up(fleet: ElasticFleet, count: int, limit: int = 2, tier: Any = None, **pool: Any) -> None:
    fleet.apply(POOL, a_pool(tiers=[FIXED, a_tier(**tier or {})], limits={"machinesPerJobPerHour": limit}, **pool))
    keep_spares(fleet, count)


def keep_spares(fleet: ElasticFleet, count: int) -> None:
    shape = {"instanceType": "m5.large", "region": REGION}
    fleet.apply(SPARES, {"pool": "local", "targetCount": count, "shape": shape})
    fleet.advance(BOOT_SECONDS + 5, step=5)


def spares(fleet: ElasticFleet) -> dict[str, str]:
    return {node.name: node.spec.zone for node in fleet.list("node") if node.is_spare}


def reject_on_instances(fleet: ElasticFleet, code: str = NO_PROGRAM) -> None:
    fleet.refusal = lambda agent, _: Rejected("ffmpge: not found", code) if agent.machine else None


def crash(fleet: ElasticFleet, code: int = 1) -> str:
    fleet.exit(JOB, code)
    fleet.advance(65, step=5)
    return fleet.get(JOB).status.node


def survives(fleet: ElasticFleet) -> str:
    SurvivalSweeper(fleet.store, fleet.clock, fleet.manager.fleet).step()
    fleet.advance(1)
    return fleet.condition(POOL, "Survives")[0]


def reserve(fleet: ElasticFleet, hours_ahead: float) -> None:
    start = rfc3339(fleet.clock.time + hours_ahead * HOUR)
    window = {"start": start, "durationSeconds": 3600}
    fleet.apply("reservation/r", {"pool": "local", "amounts": {"vcpuMilli": 2000}, **window})
    fleet.advance(15, step=5)


@pytest.mark.req("F192")
@pytest.mark.parametrize(
    ("code", "entry", "reason"),
    [
        (NO_PROGRAM, {}, "NoProgram"),
        pytest.param(NO_IMAGE, {"image": "app:1"}, "NoImage", marks=variant),
        pytest.param(NO_PROGRAM, {"gang": True, "count": 2}, "NoProgram", marks=variant),
        pytest.param(NO_PROGRAM, {"exclusive": True, "singleUse": True}, "NoProgram", marks=variant),
    ],
)
def test_a_job_that_cannot_start_leaves_the_spares_as_they_were(fleet: ElasticFleet, code, entry, reason) -> None:
    set_up(fleet, 2)
    fleet.advance(2 * HOUR, step=HOUR)
    before = spares(fleet)
    reject_on_instances(fleet, code)
    run(fleet, "a", 2, **entry)
    fleet.advance(30, step=2)
    fleet.advance(900, step=60)
    assert (spares(fleet), len(fleet.cloud.instances)) == (before, 2)
    ready = fleet.condition(f"job/{min(nodes_of(fleet))}")
    assert ready[0] == reason, ready
    assert "`rmctl restart" in ready[1]


@variant
def test_a_job_that_is_rejected_for_a_passing_reason_stops_at_its_limit(fleet: ElasticFleet) -> None:
    set_up(fleet, 1)
    reject_on_instances(fleet, "JOB_REJECTED_PORT_TAKEN")
    run(fleet, "a")
    fleet.advance(120, step=5)
    assert fleet.condition(JOB, "Unschedulable")[0] == "ProvisionedTooOften"
    assert len(fleet.cloud.instances) == 1


@pytest.mark.parametrize("code", [1, pytest.param(0, marks=variant)])
def test_a_crashing_job_takes_no_more_spares_than_it_may_launch_instances(fleet: ElasticFleet, code: int) -> None:
    set_up(fleet, 1, tier={"idleSeconds": 25})
    run(fleet, "a", requirements=PREFER, restartOn="always")
    assert crash(fleet, code) == crash(fleet, code) == crash(fleet, code)
    assert len(fleet.cloud.instances) == 1 + 2


def test_an_array_without_a_count_does_not_take_a_spare_per_task(tmp_path, clouds) -> None:
    with array_fleet(tmp_path, clouds) as fleet:
        set_up(fleet, 3)
        fleet.hold_tasks()
        fleet.submit({"total": 20})
        fleet.advance(120, step=10)
        assert (len(fleet.slot_nodes()), len(fleet.cloud.instances)) == (4, 3 + 2)


@variant
def test_an_array_that_cannot_start_launches_nothing(tmp_path, clouds) -> None:
    with array_fleet(tmp_path, clouds) as fleet:
        set_up(fleet, 2)
        reject_on_instances(fleet)
        fleet.submit({"total": 20}, count=4)
        fleet.advance(30, step=2)
        fleet.advance(900, step=60)
        assert (fleet.condition(ARRAY)[0], len(fleet.cloud.instances)) == ("NoProgram", 2)


def test_a_move_is_charged_for_the_spare_on_which_it_fails(fleet: ElasticFleet) -> None:
    set_up(fleet, 1)
    fleet.join("own")
    run(fleet, "a", migrationStrategy="overlap")
    reject_on_instances(fleet, "JOB_REJECTED_PORT_TAKEN")
    fleet.write(lambda tx: drains.request(tx, "own", {}))
    fleet.advance(300, step=10)
    status = fleet.get(JOB).status
    assert (status.node, len(status.machines_at), len(fleet.cloud.instances)) == ("own", 2, 1)


@pytest.mark.parametrize("has_moved", [False, True])
def test_a_crash_during_or_after_a_move_is_charged_to_its_own_spare(fleet: ElasticFleet, has_moved) -> None:
    set_up(fleet, 3)
    run(fleet, "a", migrationStrategy="overlap", requirements=PREFER)
    source = fleet.get(JOB).status.node
    fleet.refusal = lambda *_: None if has_moved else Deferred("pulling", 600)
    fleet.write(lambda tx: drains.request(tx, source, {}))
    fleet.advance(3)
    status = fleet.get(JOB).status
    assert status.launches[-1].node != source
    assert (status.node != source) == has_moved
    fleet.refusal = lambda *_: None
    crash(fleet)
    assert [launch.node for launch in fleet.get(JOB).status.launches if launch.used_up_at] == [status.node]


def test_a_job_takes_a_booted_spare_although_nothing_can_be_launched(fleet: ElasticFleet) -> None:
    set_up(fleet, 2, limit=1)
    fleet.apply(POOL, {"limits": {"spendPerHour": 0.2, "machinesPerJobPerHour": 1}})
    fleet.cloud.refused_types[REGION, "m5.large"] = "QUOTA"
    run(fleet, "a")
    (last,) = spares(fleet)
    fleet.disconnect(fleet.get(JOB).status.node)
    fleet.advance(70, step=5)
    assert (fleet.get(JOB).status.node, fleet.is_running()) == (last, True)


def test_spares_that_fail_by_themselves_are_replaced_only_up_to_the_limit(fleet: ElasticFleet) -> None:
    set_up(fleet, 1)
    fleet.join("own")
    for _ in range(5):
        for name in spares(fleet).keys() & fleet.agents.keys():
            fleet.disconnect(name)
        fleet.advance(120, step=10)
    assert (len(fleet.cloud.instances), fleet.condition(SPARES)[0]) == (1 + 2, "BackingOff")
    fleet.advance(HOUR, step=300)
    assert fleet.condition(SPARES)[0] == "AtTarget"


def test_a_reservation_says_what_its_idle_instance_costs_and_gives_it_back(fleet: ElasticFleet) -> None:
    set_up(fleet, 1)
    (taken,) = spares(fleet)
    reserve(fleet, 720)
    cost = f"keeps {taken} running until it starts, even if idle: 0.1 per hour, up to 72 in total"
    assert fleet.condition("reservation/r", "IdleCost") == ("NotYet", cost)
    assert fleet.condition("reservation/r")[1].endswith(cost)
    assert len(fleet.cloud.live_instances) == 2
    fleet.delete("reservation/r")
    fleet.advance(15, step=5)
    assert len(fleet.cloud.live_instances) == 1


@variant
def test_a_reservation_that_has_started_has_used_its_spare(fleet: ElasticFleet) -> None:
    set_up(fleet, 1)
    (taken,) = spares(fleet)
    reserve(fleet, 0.5)
    fleet.advance(HOUR, step=1800)
    assert fleet.condition("reservation/r", "IdleCost") is None
    fleet.delete("reservation/r")
    fleet.advance(5)
    assert not fleet.get(f"node/{taken}").is_spare


@variant
def test_a_taken_spare_does_not_outlive_its_spare_pool(fleet: ElasticFleet) -> None:
    set_up(fleet, 1, tier={"idleSeconds": 5})
    reserve(fleet, 1)
    fleet.delete(SPARES)
    fleet.advance(120, step=20)
    fleet.delete("reservation/r")
    fleet.advance(30, step=5)
    assert not fleet.cloud.live_instances


def test_new_spares_are_spread_over_the_zones_and_old_ones_stay(fleet: ElasticFleet) -> None:
    set_up(fleet, 2)
    fleet.apply(POOL, {"tiers": [FIXED, a_tier(zones=list(ZONES))]})
    keep_spares(fleet, 4)
    assert (sorted(spares(fleet).values()), len(fleet.cloud.instances)) == ([ZONES[0], *ZONES], 4)


@variant
def test_a_single_spare_avoids_the_zone_of_the_jobs(fleet: ElasticFleet) -> None:
    set_up(fleet, 0, tier={"zones": list(ZONES)})
    run(fleet, "a")
    keep_spares(fleet, 1)
    assert list(spares(fleet).values()) == [ZONES[1]]


@pytest.mark.parametrize("has_survivor", [True, False])
def test_silent_spares_engage_the_brake_only_if_every_node_is_silent(fleet: ElasticFleet, has_survivor: bool) -> None:
    set_up(fleet, 2, survive={"zones": 1})
    fleet.join("near", zone=ZONES[0])
    run(fleet, "a")
    if has_survivor:
        fleet.join("far", zone=ZONES[1])
    assert survives(fleet) == ("HasCapacity" if has_survivor else "Braked")
    for name in ("near", *spares(fleet)):
        fleet.disconnect(name)
    fleet.advance(70, step=5)
    assert fleet.get(JOB).status.node == ("far" if has_survivor else "near")
    assert (fleet.condition(POOL, "RemediationHeld") is None) == has_survivor


def test_a_preview_does_not_recover_onto_a_spare_in_the_lost_zone(fleet: ElasticFleet) -> None:
    set_up(fleet, 3, tier={"zones": list(ZONES)})
    fleet.join("near", zone=ZONES[0])
    run(fleet, "a")
    for zone in ZONES[1:]:
        (job,) = fleet.lose(f"zone={ZONES[0]}", f"zone={zone}")["jobs"]
        assert job["backAfterSeconds"] == 60


def test_a_spare_pool_names_a_job_that_could_use_none_of_its_spares(fleet: ElasticFleet) -> None:
    set_up(fleet, 1)
    (spare,) = spares(fleet)
    fleet.join("near", 4, zone=ZONES[0])
    fleet.apply("bundle/a", a_bundle())
    fleet.join("far", 4, zone=ZONES[1])
    fleet.apply("bundle/a", {"resiliencePolicy": {"sameAz": "forbid"}})
    fleet.advance(60, step=60)
    problem = f"a/backup/web could use none of the spares: {spare} would violate sameAz"
    assert fleet.condition(SPARES, "Unusable") == ("NoFit", problem)
    assert fleet.condition(SPARES) == ("AtTarget", f"has 1 of 1 spare; {problem}")
    fleet.delete("bundle/a")
    run(fleet, "pinned", 3, node="near")
    fleet.advance(60, step=60)
    assert fleet.condition(SPARES, "Unusable")[0] == "HasCapacity"
    run(fleet, "large", 3)
    fleet.advance(60, step=60)
    assert fleet.condition(SPARES, "Unusable")[1].startswith(f"large/primary/web could use none of the spares: {spare}")


@pytest.mark.req("F194")
def test_a_job_that_prefers_spares_takes_one_after_every_crash(fleet: ElasticFleet) -> None:
    set_up(fleet, 2, limit=6, tier={"idleSeconds": 25})
    run(fleet, "a", requirements=PREFER)
    for _ in range(2):
        unused = spares(fleet)
        assert crash(fleet) in unused


def test_the_trace_explains_why_an_idle_former_spare_is_used_first(fleet: ElasticFleet) -> None:
    set_up(fleet, 1, limit=6)
    run(fleet, "a", requirements=PREFER)
    first = fleet.get(JOB).status.node
    assert crash(fleet) != first
    assert crash(fleet) == first
    with fleet.store.read() as tx:
        result = replay(tx, int(fleet.get(JOB).status.decision), fleet.manager.fleet)
    assert result.equal
    assert f"{first} is an idle former spare, and using it saves a launch" in str(result.replayed)


@pytest.mark.parametrize(
    ("code", "cure"), [("INVALID", "settings"), ("QUOTA", "launch"), pytest.param("QUOTA", "doctor", marks=variant)]
)
def test_a_rejected_launch_casts_doubt_until_there_is_new_evidence(fleet: ElasticFleet, code: Any, cure: str) -> None:
    set_up(fleet, 0)
    fleet.join("own", 1)
    run(fleet, "a")
    fleet.cloud.refused_types[REGION, "m5.large"] = code
    run(fleet, "b")
    fleet.advance(5)
    fleet.delete("bundle/b")
    fleet.cloud.refused_types.clear()
    fleet.advance(2 * HOUR, step=1800)
    fleet.apply(POOL, {"survive": {"nodes": 1}, "tiers": [FIXED, a_tier(idleSeconds=77)]})
    assert (survives(fleet), fleet.cloud.instances) == ("LaunchFailed", {})
    assert "whose last launch failed" in "".join(loss_lines(fleet.lose("node/own")))
    if cure == "settings":
        fleet.apply(POOL, {"tiers": [FIXED, a_tier(machine={"image": "ami-0123abcd"})]})
    else:
        run(fleet, "c", **({"launchTier": "spot", "exclusive": True, "singleUse": True} if cure == "doctor" else {}))
        fleet.advance(20, step=5)
        fleet.delete("bundle/c")
    fleet.advance(10, step=5)
    assert survives(fleet) == "HasCapacity"


@variant
def test_a_spare_that_is_still_booting_is_no_evidence(fleet: ElasticFleet) -> None:
    fleet.cloud.refused_types[REGION, "m5.large"] = "INVALID"
    set_up(fleet, 1, survive={"nodes": 1})
    fleet.join("own")
    run(fleet, "a")
    fleet.cloud.refused_types.clear()
    fleet.advance(270, step=90)
    fleet.wait(lambda: fleet.cloud.instances, 90)
    assert survives(fleet) == "LaunchFailed"
    assert "whose last launch failed" in "".join(loss_lines(fleet.lose("node/own")))
    fleet.advance(20, step=5)
    assert survives(fleet) == "HasCapacity"


@pytest.mark.parametrize("launch", [True, pytest.param(False, marks=variant)])
def test_spares_whose_image_has_rejected_a_job_do_not_cover_it(fleet: ElasticFleet, launch: bool) -> None:
    set_up(fleet, 2, survive={"nodes": 1, "launch": launch})
    reject_on_instances(fleet)
    run(fleet, "a")
    fleet.join("own")
    fleet.advance(2 * HOUR, step=1800)
    assert survives(fleet) == "CannotStart"
    assert [job["outcome"] for job in fleet.lose("node/own")["jobs"]] == ["down"]
    assert "ffmpge: not found" in fleet.condition(SPARES, "Unusable")[1]


@pytest.mark.parametrize("hours_ahead", [0, 168])
def test_a_crashed_holder_takes_a_spare_and_its_reservation_follows(fleet: ElasticFleet, hours_ahead: int) -> None:
    set_up(fleet, 1, limit=5)
    fleet.join("own")
    run(fleet, "a", requirements=PREFER)
    window = {"start": rfc3339(fleet.clock.time + hours_ahead * HOUR), "durationSeconds": 3600}
    fleet.apply("reservation/r", {"pool": "local", "holder": "a", "amounts": {"vcpuMilli": 1000}, **window})
    for _ in range(2):
        (spare,) = spares(fleet)
        assert crash(fleet) == spare
        assert [held.node for held in fleet.get("reservation/r").status.allocations] == [spare]
        fleet.apply("node/own", {"cordoned": True})  # its tier comes before the spares
