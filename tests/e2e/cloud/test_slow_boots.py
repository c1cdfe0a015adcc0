"""Launches on instances that take two minutes to boot: in a spot storm, around a dead zone, and with a new image."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from rmctl.api.http.operations.promotion import promote
from rmctl.api.http.operations.reconcile import reconcile_now
from rmctl.controllers.planning.replay import DECISIONS, replay
from rmctl.controllers.providers.machines.cloud import NODE_TAG, TIER_TAG
from rmctl.resources.durations import HOUR
from rmctl.resources.instants import rfc3339
from rmctl.resources.model import updated
from rmctl.store import events, resources
from tests.simulation.model.cloud import SimInstance
from tests.support.builders import a_bundle, a_job_entry
from tests.support.cloud_sites import Reservation
from tests.support.cloud_stage import Clouds
from tests.support.disrupted_shop import FAILOVER, drain
from tests.support.disruptions import active_role
from tests.support.elastic_fleet import SMALL, ZONES, ElasticFleet, a_tier, elastic_fleet, ref_of
from tests.support.improving import findings, state, sweep

POOL = "pool/local"
BOOT_SECONDS = 120
TIMEOUT_SECONDS = 300
STEP_SECONDS = 30
OLD, NEW = "ami-12c6146b", "ami-03cf127a"
A, B, C = ZONES
RESERVATION = "cr-0123456789abcdef0"
SPARES = {"pool": "local", "shape": {"instanceType": "m5.large", "region": "eu-central-1"}}


@pytest.fixture
def fleet(tmp_path: Path, clouds: Clouds) -> Iterator[ElasticFleet]:
    with elastic_fleet(tmp_path, clouds) as fleet:
        fleet.boot_seconds = BOOT_SECONDS
        yield fleet


def set_tiers(fleet: ElasticFleet, *names: str, image: str = OLD, **fields: Any) -> None:
    fields = {"machine": {"image": image}, "provisionTimeoutMs": TIMEOUT_SECONDS * 1000, **fields}
    tiers = [a_tier(name, **fields, **({"launchMode": "spot"} if name == "spot" else {})) for name in names]
    fleet.apply(POOL, {"tiers": tiers})


def add_channel(fleet: ElasticFleet, name: str, vcpu: float = 2, **bundle: Any) -> None:
    needs = {"requiredCapacity": vcpu, "onRuntimeFailure": "preferSpare", "afterRestartLimit": "retry"}
    fleet.apply(f"bundle/{name}", a_bundle(a_job_entry(requirements=needs, migrationStrategy="overlap"), **bundle))


def start_channels(fleet: ElasticFleet, names: str, vcpu: float = 2) -> None:
    for name in names:
        add_channel(fleet, name, vcpu)
    fleet.advance(BOOT_SECONDS, step=BOOT_SECONDS)
    assert fleet.is_running()


def seconds_until(fleet: ElasticFleet, condition: Callable[[], object], limit: float = 900) -> float:
    began = fleet.clock.time
    while not condition():
        assert fleet.clock.time < began + limit, fleet.condition(POOL)
        fleet.advance(STEP_SECONDS, step=STEP_SECONDS)
    return fleet.clock.time - began


def instance_of(fleet: ElasticFleet, channel: str) -> SimInstance:
    node = fleet.get(f"job/{channel}/primary/web").status.node
    return next(instance for instance in fleet.cloud.instances.values() if instance.tags[NODE_TAG] == node)


def launches(fleet: ElasticFleet, field: str) -> list[str]:
    return [getattr(instance.request, field) for instance in fleet.cloud.instances.values()]


def tiers_used(fleet: ElasticFleet) -> list[str]:
    return [instance.tags[TIER_TAG] for instance in fleet.cloud.instances.values()]


def reclaim(fleet: ElasticFleet, instance: SimInstance) -> None:
    """The job is evicted 30 seconds before the notice ends."""
    node = instance.tags[NODE_TAG]
    notice = {"node": node, "kind": "spot-interruption", "deadline": rfc3339(fleet.clock.time + 120)}
    fleet.apply(f"interruption/{node}", notice)


def reclaim_and_wait(fleet: ElasticFleet, *instances: SimInstance, seconds: float = 120) -> None:
    for instance in instances:
        reclaim(fleet, instance)
    fleet.advance(120, step=STEP_SECONDS)
    for instance in instances:
        fleet.cloud.end(instance.id, "RECLAIMED")
    fleet.advance(seconds - 120, step=STEP_SECONDS)


# A job keeps the instance that it was waiting for


@pytest.mark.parametrize(
    ("channels", "vcpu"), [("a", 2), ("ab", 1)], ids=["the job that launched it", "a job that was to share it"]
)
def test_an_evicted_job_keeps_the_instance_that_its_move_ordered(fleet: ElasticFleet, channels: str, vcpu: int) -> None:
    set_tiers(fleet, "spot", "on-demand")
    start_channels(fleet, channels, vcpu)
    for _ in range(2):
        reclaim_and_wait(fleet, instance_of(fleet, "a"), seconds=240)
    reclaim_and_wait(fleet, instance_of(fleet, "a"))
    assert tiers_used(fleet) == ["spot", "spot", "spot", "on-demand"]
    assert fleet.is_running()
    assert {job.status.awaited_node for job in fleet.list("job")} == {None}
    with fleet.store.read() as tx:
        decisions = [event for event in events.list_for(tx, limit=10_000) if event.type in DECISIONS]
        assert {replay(tx, event.id, fleet.manager.fleet).equal for event in decisions} == {True}


def test_an_evicted_job_keeps_an_instance_on_which_its_move_was_starting(fleet: ElasticFleet) -> None:
    set_tiers(fleet, "spot", "on-demand")
    start_channels(fleet, "a")
    for _ in range(2):
        reclaim_and_wait(fleet, instance_of(fleet, "a"), seconds=240)
    fleet.boot_seconds = 60
    fleet.becomes_ready = False
    reclaim_and_wait(fleet, instance_of(fleet, "a"))
    assert tiers_used(fleet) == ["spot", "spot", "spot", "on-demand"]


@pytest.mark.parametrize("change", ["restart", "edit"])
def test_a_job_that_changes_during_the_boot_keeps_its_instance(fleet: ElasticFleet, change: str) -> None:
    set_tiers(fleet, "spot", "on-demand")
    fleet.cloud.sold_out_tiers.add("spot")
    add_channel(fleet, "a")
    fleet.cloud.sold_out_tiers.clear()
    set_tiers(fleet, "spot", "on-demand", maxNodes=9)  # which ends the backoff
    if change == "restart":
        fleet.apply("job/a/primary/web", {"restartedAt": rfc3339(fleet.clock.time)})
    else:
        add_channel(fleet, "a", vcpu=1.5)
    assert seconds_until(fleet, fleet.is_running) == BOOT_SECONDS
    assert tiers_used(fleet) == ["on-demand"]


def test_a_second_edit_keeps_the_instance_that_the_first_one_launched(fleet: ElasticFleet) -> None:
    set_tiers(fleet, "on-demand")
    start_channels(fleet, "a")
    for version in "12":
        entry = a_job_entry(requirements={"requiredCapacity": 2}, migrationStrategy="overlap", env={"V": version})
        fleet.apply("bundle/a", a_bundle(entry))
        fleet.advance(STEP_SECONDS, step=5)
    source = instance_of(fleet, "a")
    assert seconds_until(fleet, lambda: instance_of(fleet, "a") is not source) <= BOOT_SECONDS - STEP_SECONDS
    assert tiers_used(fleet) == ["on-demand", "on-demand"]


# Zones


def kill_zone(fleet: ElasticFleet, zone: str) -> None:
    fleet.cloud.dead_zones.add(zone)
    for agent in [agent for agent in fleet.agents.values() if agent.machine.zone == zone]:
        fleet.disconnect(agent.name)


def test_jobs_and_spares_spread_a_tier_and_leave_a_dead_zone(fleet: ElasticFleet) -> None:
    set_tiers(fleet, "cloud", zones=ZONES)
    start_channels(fleet, "abcde")
    assert Counter(launches(fleet, "zone")) == {A: 2, B: 2, C: 1}
    survivors = {job.name: job.status.instance_id for job in fleet.list("job")}
    kill_zone(fleet, A)
    fleet.advance(STEP_SECONDS, step=STEP_SECONDS)
    assert STEP_SECONDS + seconds_until(fleet, fleet.is_running) <= 210
    assert sum(survivors[job.name] == job.status.instance_id for job in fleet.list("job")) == 3
    assert f"; launches avoid {A}, whose instances stopped responding" in fleet.condition(POOL)[1]
    fleet.apply("spare-pool/local", SPARES | {"targetCount": 2})
    assert Counter(launches(fleet, "zone")[5:]) == {B: 2, C: 2}


def lose_zone_at_limit(fleet: ElasticFleet, limit: str) -> str:
    """Run three channels in three zones, at a limit of three instances. Return the lost node of channel a."""
    shapes = [{**SMALL, "pricePerHour": 0.1}]
    tier = a_tier("cloud", zones=ZONES, candidateInstanceTypes=shapes, maxNodes=3 if limit == "maxNodes" else 9)
    fleet.apply(POOL, {"tiers": [tier], "limits": {"spendPerHour": 0.35 if limit == "spendPerHour" else 9}})
    add_channel(fleet, "a")
    start_channels(fleet, "bc")
    lost = instance_of(fleet, "a")
    kill_zone(fleet, lost.zone)
    fleet.advance(120, step=STEP_SECONDS)
    return lost.tags[NODE_TAG]


def advice_for(fleet: ElasticFleet, channel: str) -> list[str]:
    sections = fleet.why(f"job/{channel}/primary/web").sections
    return [str(row) for section in sections if section.id == "would-fit" for row in section.rows]


@pytest.mark.parametrize("limit", ["maxNodes", "spendPerHour"])
def test_a_job_that_a_lost_instance_keeps_from_launching_is_told_to_delete_it(fleet: ElasticFleet, limit: str) -> None:
    node = lose_zone_at_limit(fleet, limit)
    first, second = advice_for(fleet, "a")
    assert first == f"1. lost instance {node} no longer counted against the pool's limits: rmctl delete node/{node}"
    assert second.endswith("rmctl edit pool/local")
    assert fleet.why("job/a/primary/web").steps == (f"rmctl delete node/{node}",)
    fleet.delete(f"node/{node}")
    assert seconds_until(fleet, fleet.is_running) <= BOOT_SECONDS + STEP_SECONDS


def test_a_lost_instance_is_not_blamed_if_the_job_would_not_fit_without_it(fleet: ElasticFleet) -> None:
    lose_zone_at_limit(fleet, "maxNodes")
    add_channel(fleet, "large", vcpu=64)
    assert [row for row in advice_for(fleet, "large") if "lost" in row] == []


def test_nobody_is_told_to_delete_a_lost_instance_that_a_job_is_waiting_for(fleet: ElasticFleet) -> None:
    set_tiers(fleet, "cloud", zones=ZONES, maxNodes=3)
    fleet.apply("bundle/a", a_bundle(a_job_entry(requirements={"requiredCapacity": 2}, onDisconnect="hold")))
    start_channels(fleet, "bc")
    node = instance_of(fleet, "a").tags[NODE_TAG]
    fleet.disconnect(node)
    fleet.advance(120, step=STEP_SECONDS)
    add_channel(fleet, "d")
    assert advice_for(fleet, "d")[0].endswith(f"limits: rmctl why node/{node}")


def test_a_zone_is_avoided_by_every_tier_for_hours_after_a_launch_never_joined(fleet: ElasticFleet) -> None:
    set_tiers(fleet, "spot", "on-demand", zones=[A, B])
    kill_zone(fleet, A)
    add_channel(fleet, "a")
    assert seconds_until(fleet, fleet.is_running) == TIMEOUT_SECONDS + BOOT_SECONDS
    fleet.advance(2 * HOUR, step=HOUR)
    start_channels(fleet, "bc")
    assert launches(fleet, "zone") == [A, B, B, B]
    fleet.cloud.dead_zones.clear()
    fleet.advance(5 * HOUR, step=HOUR)
    start_channels(fleet, "d")
    assert instance_of(fleet, "d").zone == A


@pytest.mark.parametrize("end", ["returns", "is reclaimed"])
def test_a_zone_is_used_again_once_its_silence_is_explained(fleet: ElasticFleet, end: str) -> None:
    set_tiers(fleet, "cloud", zones=[A, B])
    start_channels(fleet, "ab")
    agent = fleet.agents[instance_of(fleet, "a").tags[NODE_TAG]]
    fleet.disconnect(agent.name)
    fleet.advance(STEP_SECONDS, step=STEP_SECONDS)
    assert [each.zone for each in fleet.get(POOL).status.avoided_zones] == [A]
    if end == "returns":
        fleet.agents[agent.name] = agent
        fleet.restart_server()
    else:
        fleet.cloud.end(agent.machine.id, "RECLAIMED")
        fleet.audit.settle()
    fleet.advance(STEP_SECONDS, step=STEP_SECONDS)
    assert fleet.get(POOL).status.avoided_zones == ()


def test_a_replicas_jobs_share_a_zone_and_its_backup_gets_another(fleet: ElasticFleet) -> None:
    set_tiers(fleet, "cloud", zones=ZONES)
    entries = [a_job_entry(name, requirements={"requiredCapacity": 2}) for name in ("web", "db")]
    fleet.apply("bundle/a", a_bundle(*entries, resiliencePolicy={"sameAz": "forbid"}))
    assert launches(fleet, "zone") == [A, A, B, B]


def test_the_members_of_an_entry_spread_over_the_zones_that_respond(fleet: ElasticFleet) -> None:
    set_tiers(fleet, "cloud", zones=ZONES)
    entry = a_job_entry(requirements={"requiredCapacity": 2}, count=3, separateFrom=["web"])
    fleet.apply("bundle/a", a_bundle(entry, intraReplicaPlacement={"sameAz": "off"}))
    fleet.advance(BOOT_SECONDS, step=BOOT_SECONDS)
    kill_zone(fleet, A)
    fleet.advance(90, step=STEP_SECONDS)
    assert launches(fleet, "zone") == [A, B, C, B]


def test_a_reserved_tier_stays_in_the_zone_of_its_reservation(fleet: ElasticFleet) -> None:
    machine = {"image": OLD, "capacityReservation": RESERVATION}
    set_tiers(fleet, "reserved", zones=ZONES, launchMode="reserved", machine=machine)
    fleet.site.reservations[machine["capacityReservation"]] = Reservation("m5.large", B, 3)
    start_channels(fleet, "a")
    fleet.advance(600, step=300)
    start_channels(fleet, "b")
    fleet.apply("spare-pool/local", SPARES | {"targetCount": 1})
    assert launches(fleet, "zone") == [B, B, B]
    assert [launch["Placement"]["AvailabilityZone"] for launch in fleet.site.launches] == [A, B, B, B]


def set_tiers_in_zones(fleet: ElasticFleet, first: str, zones: list[str], later: list[str], **pool: Any) -> None:
    """A reserved tier's capacity is in zone A."""
    machine = {"image": OLD, **({"capacityReservation": RESERVATION} if first == "reserved" else {})}
    fleet.site.reservations[RESERVATION] = Reservation("m5.large", A, 4)
    timeout = {"provisionTimeoutMs": TIMEOUT_SECONDS * 1000}
    tiers = [
        a_tier(first, zones=zones, launchMode=first, machine=machine, **timeout),
        a_tier("on-demand", zones=later, **timeout),
    ]
    fleet.apply(POOL, {"tiers": tiers, **pool})


@pytest.mark.parametrize(
    ("first", "zones", "later"), [("reserved", [A], [A, B]), ("reserved", [A, B], [B]), ("spot", [A], [B])]
)
def test_jobs_and_spares_skip_a_tier_in_a_dead_zone(
    fleet: ElasticFleet, first: str, zones: list[str], later: list[str]
) -> None:
    set_tiers_in_zones(fleet, first, zones, later)
    start_channels(fleet, "a")
    kill_zone(fleet, A)
    fleet.advance(STEP_SECONDS, step=STEP_SECONDS)
    assert STEP_SECONDS + seconds_until(fleet, fleet.is_running) <= 210
    assert f"; launches avoid {A}" in fleet.condition(POOL)[1]
    with fleet.store.read() as tx:
        decisions = [event for event in events.list_for(tx, limit=10_000) if event.type in DECISIONS]
        assert {replay(tx, event.id, fleet.manager.fleet).equal for event in decisions} == {True}
    fleet.apply("spare-pool/local", SPARES | {"targetCount": 1, "tiers": [first, "on-demand"]})
    assert launches(fleet, "zone") == [A, B, B]


def test_a_tier_in_an_avoided_zone_is_used_if_no_other_can_launch(fleet: ElasticFleet) -> None:
    set_tiers_in_zones(fleet, "reserved", [A], [B])
    start_channels(fleet, "a")
    fleet.cloud.sold_out_tiers.add("on-demand")
    fleet.disconnect(instance_of(fleet, "a").tags[NODE_TAG])
    fleet.advance(STEP_SECONDS, step=STEP_SECONDS)
    assert STEP_SECONDS + seconds_until(fleet, fleet.is_running) <= 240
    fleet.apply("spare-pool/local", SPARES | {"targetCount": 1, "tiers": ["reserved", "on-demand"]})
    assert tiers_used(fleet) == ["reserved"] * 3


def wait_hours(fleet: ElasticFleet, hours: float) -> None:
    """Skip ahead, and then allow for the planner's launch to join or to time out."""
    fleet.advance(hours * HOUR, step=hours * HOUR)
    sweep(fleet)
    fleet.advance(1)
    fleet.advance(600, step=150)


@pytest.mark.parametrize("user", ["job", "spare"])
def test_the_planner_waits_for_a_dead_zone_and_then_refills_its_reservation(fleet: ElasticFleet, user: str) -> None:
    set_tiers_in_zones(fleet, "reserved", [A], [B], disruption={"improve": ["earlierTier"]})
    kill_zone(fleet, A)
    if user == "job":
        add_channel(fleet, "a")
    else:
        fleet.apply("spare-pool/local", SPARES | {"targetCount": 1, "tiers": ["reserved", "on-demand"]})
    fleet.advance(900, step=150)
    wait_hours(fleet, 2)
    assert launches(fleet, "zone") == [A, B]
    assert f"tier reserved cannot launch an instance: zone {A} is avoided until " in findings(fleet)[0]
    wait_hours(fleet, 4)
    wait_hours(fleet, 6)
    assert [action.phase for action in state(fleet).history] == ["failed"] * 2
    fleet.cloud.dead_zones.clear()
    wait_hours(fleet, 6)
    assert launches(fleet, "zone") == [A, B, A, A, A]
    assert [instance.tags[TIER_TAG] for instance in fleet.cloud.live_instances] == ["reserved"]


def test_reconcile_ends_the_wait_for_a_zone_whose_only_instance_was_lost(fleet: ElasticFleet) -> None:
    set_tiers_in_zones(fleet, "reserved", [A], [B], disruption={"improve": ["earlierTier"]})
    start_channels(fleet, "a")
    fleet.disconnect(instance_of(fleet, "a").tags[NODE_TAG])
    fleet.advance(900, step=60)
    wait_hours(fleet, 1)
    wait_hours(fleet, 1)
    assert findings(fleet)[0].endswith("; if it is back, run `rmctl reconcile pool/local`")
    fleet.write(lambda tx: reconcile_now(tx, ref_of(POOL)))
    sweep(fleet)
    seconds_until(fleet, lambda: instance_of(fleet, "a").zone == A)


def test_an_outdated_instance_is_replaced_in_its_own_zone_even_if_that_is_avoided(fleet: ElasticFleet) -> None:
    """The launch that never joined may have had a broken image."""
    time_out_in_a_zone_that_accepts_nothing_new(fleet, A)
    fleet.delete("bundle/c")
    fleet.cloud.dead_zones.clear()
    fleet.advance(900, step=300)
    fleet.apply(POOL, {"disruption": {"improve": ["outdated"]}})
    assert [each.zone for each in fleet.get(POOL).status.avoided_zones] == [A]
    sweep(fleet)
    seconds_until(fleet, lambda: instance_of(fleet, "a").request.image == NEW)


# Spares


def test_a_silent_spare_is_not_ready_while_the_brake_keeps_it(fleet: ElasticFleet) -> None:
    set_tiers(fleet, "cloud")
    start_channels(fleet, "abc")
    fleet.apply("spare-pool/local", SPARES | {"targetCount": 1})
    fleet.advance(BOOT_SECONDS, step=BOOT_SECONDS)
    agents = dict(fleet.agents)
    kill_zone(fleet, A)
    fleet.advance(STEP_SECONDS, step=STEP_SECONDS)
    fleet.advance(HOUR, step=HOUR / 2)
    (spare,) = fleet.get("spare-pool/local").status.nodes
    assert fleet.condition("spare-pool/local") == (
        "Silent",
        "has 0 of 1 spare, 1 silent; a silent spare is replaced once it is lost, which the pool's brake can delay",
    )
    assert fleet.why("spare-pool/local").steps[0] == f"rmctl why node/{spare.name}"
    assert (fleet.get(POOL).status.live_spares, len(fleet.cloud.instances)) == (0, 4)
    fleet.cloud.dead_zones.clear()
    fleet.agents.update(agents)
    fleet.restart_server()
    fleet.advance(STEP_SECONDS, step=STEP_SECONDS)
    assert fleet.condition("spare-pool/local") == ("AtTarget", "has 1 of 1 spare")


@pytest.mark.parametrize(
    ("cause", "policy", "tier"),
    [
        ("notice", "preferSpare", "on-demand"),
        ("notice", "avoidSpare", "spot"),
        ("forced drain", "preferSpare", "on-demand"),
        ("drain", "preferSpare", "spot"),
    ],
)
def test_a_move_with_a_deadline_takes_the_spare_that_an_eviction_would(
    fleet: ElasticFleet, cause: str, policy: str, tier: str
) -> None:
    set_tiers(fleet, "spot", "on-demand")
    needs = {"requiredCapacity": 2, "onRuntimeFailure": policy}
    fleet.apply("bundle/a", a_bundle(a_job_entry(requirements=needs, migrationStrategy="overlap")))
    fleet.apply("spare-pool/local", SPARES | {"targetCount": 1, "tiers": ["on-demand"]})
    fleet.advance(BOOT_SECONDS, step=BOOT_SECONDS)
    source = instance_of(fleet, "a")
    node = source.tags[NODE_TAG]
    if cause == "notice":
        reclaim(fleet, source)
    else:
        fleet.apply(
            f"drain/{node}", {"node": node, **({} if cause == "drain" else {"force": True, "reason": "repair"})}
        )
    fleet.advance(STEP_SECONDS, step=10)
    assert tiers_used(fleet)[2:] == [tier]  # the spare's replacement, or the move's target
    assert (instance_of(fleet, "a") is source) == (tier == "spot")


def test_an_old_spare_on_which_a_move_crashes_immediately_starts_its_idle_timeout_again(fleet: ElasticFleet) -> None:
    """A terminated instance would take with it the crash that halts its tier's rollout."""
    set_tiers(fleet, "spot")
    start_channels(fleet, "a")
    fleet.apply("spare-pool/local", SPARES | {"targetCount": 1})
    fleet.advance(BOOT_SECONDS, step=BOOT_SECONDS)
    fleet.advance(HOUR, step=HOUR)
    (spare,) = fleet.get("spare-pool/local").status.nodes
    fleet.becomes_ready = False
    reclaim(fleet, instance_of(fleet, "a"))
    agent = fleet.agents[spare.name]
    (name,) = agent.instances
    agent.report(name, state="exited", code=1, cause="exited", ran_seconds=1.0)
    fleet.advance(10, step=5)
    assert not agent.machine.ended


# The last good settings


def overflow_to_a_new_image(fleet: ElasticFleet) -> None:
    """The channel loses its spot instance while spot is sold out. The other tier has never had an instance."""
    set_tiers(fleet, "spot", "on-demand", image=NEW)
    fleet.cloud.sold_out_tiers.add("spot")
    reclaim_and_wait(fleet, instance_of(fleet, "a"))


def forget_joined_settings(tx: Any) -> None:
    """Version 0.6.0 did not record them."""
    pool = resources.get(tx, ref_of(POOL))
    tiers = tuple(updated(tier, joined_settings=None) for tier in pool.status.tiers)
    resources.replace_status(tx, pool, updated(pool.status, tiers=tiers))


@pytest.mark.parametrize("history", ["none", "outdated", "an upgrade", "an image that was never launched"])
def test_a_job_that_crashes_in_an_empty_tier_gets_the_last_good_image(fleet: ElasticFleet, history: str) -> None:
    set_tiers(fleet, "spot", "on-demand")
    start_channels(fleet, "a")
    if history == "outdated":
        fleet.apply(POOL, {"disruption": {"improve": ["outdated"]}})
    elif history == "an upgrade":
        fleet.store.write(forget_joined_settings)
        fleet.restart_server()
        fleet.advance(1)
    elif history == "an image that was never launched":
        set_tiers(fleet, "spot", "on-demand", image="ami-1e749f67")
    overflow_to_a_new_image(fleet)
    fleet.exit("job/a/primary/web", 1)
    seconds_until(fleet, fleet.is_running, limit=180)
    assert launches(fleet, "image") == [OLD, NEW, OLD]
    reason, message = fleet.condition(POOL, "Stalled")
    assert reason == "RolloutFailed"
    assert message.startswith("the rollout of tier on-demand has halted: job/a/primary/web crashed on on-demand-")


@pytest.mark.parametrize("is_sold_out", [True, False], ids=["in the same tier", "in a later tier"])
def test_after_the_first_boot_timeout_the_job_gets_the_last_good_image(fleet: ElasticFleet, is_sold_out: bool) -> None:
    set_tiers(fleet, "spot", "on-demand")
    start_channels(fleet, "a")
    fleet.cloud.broken_images.add(NEW)
    set_tiers(fleet, "spot", "on-demand", image=NEW)
    if is_sold_out:
        fleet.cloud.sold_out_tiers.add("spot")
    reclaim_and_wait(fleet, instance_of(fleet, "a"), seconds=TIMEOUT_SECONDS + STEP_SECONDS)
    assert launches(fleet, "image") == [OLD, NEW, OLD]
    reason, message = fleet.condition(POOL, "Stalled")
    assert reason == "UpdateBlocked"
    assert f"The cause may be zone {A} or the new settings" in message
    assert seconds_until(fleet, fleet.is_running) <= BOOT_SECONDS
    reason, message = fleet.condition(POOL, "Stalled")
    assert reason == "RolloutFailed"
    assert "did not start: the agent on " in message


def test_a_service_that_has_never_run_gets_the_last_good_image_of_an_empty_pool(fleet: ElasticFleet) -> None:
    set_tiers(fleet, "cloud")
    start_channels(fleet, "a")
    fleet.delete("bundle/a")
    fleet.advance(900, step=300)
    assert fleet.cloud.live_instances == []
    fleet.cloud.broken_images.add(NEW)
    set_tiers(fleet, "cloud", image=NEW)
    add_channel(fleet, "event")
    assert seconds_until(fleet, fleet.is_running) == TIMEOUT_SECONDS + BOOT_SECONDS
    assert fleet.condition(POOL, "Stalled")[0] == "RolloutFailed"


def time_out_in_a_zone_that_accepts_nothing_new(fleet: ElasticFleet, *zones: str) -> None:
    set_tiers(fleet, "cloud", zones=zones)
    start_channels(fleet, "ab"[: len(zones)])
    fleet.cloud.dead_zones.add(A)
    set_tiers(fleet, "cloud", zones=zones, image=NEW)
    add_channel(fleet, "c")
    fleet.advance(TIMEOUT_SECONDS + BOOT_SECONDS, step=60)


def test_an_image_is_not_blamed_because_the_old_one_has_joined_in_another_zone(fleet: ElasticFleet) -> None:
    time_out_in_a_zone_that_accepts_nothing_new(fleet, A, B)
    assert fleet.is_running()
    assert (instance_of(fleet, "c").zone, instance_of(fleet, "c").request.image) == (B, OLD)
    assert fleet.condition(POOL, "Stalled")[0] == "UpdateBlocked"
    fleet.write(lambda tx: promote(tx, ref_of(POOL), "ana"))
    start_channels(fleet, "d")
    assert (instance_of(fleet, "d").request.image, fleet.condition(POOL, "Stalled")) == (NEW, None)


def test_an_image_is_cleared_if_the_old_one_does_not_join_in_that_zone_either(fleet: ElasticFleet) -> None:
    time_out_in_a_zone_that_accepts_nothing_new(fleet, A)
    fleet.advance(TIMEOUT_SECONDS - BOOT_SECONDS, step=60)
    assert (launches(fleet, "image"), fleet.condition(POOL, "Stalled")) == ([OLD, NEW, OLD], None)


def test_an_image_is_cleared_if_its_instance_joins_late(fleet: ElasticFleet) -> None:
    set_tiers(fleet, "cloud", startupGraceMs=900_000)
    start_channels(fleet, "a")
    fleet.boot_seconds = TIMEOUT_SECONDS + 60
    set_tiers(fleet, "cloud", startupGraceMs=900_000, image=NEW)
    add_channel(fleet, "b")
    fleet.advance(TIMEOUT_SECONDS, step=60)
    assert fleet.condition(POOL, "Stalled")[0] == "UpdateBlocked"
    fleet.advance(60, step=60)
    assert fleet.condition(POOL, "Stalled") is None


def test_a_shortage_is_not_put_down_to_a_full_reservation(fleet: ElasticFleet) -> None:
    fleet.apply(POOL, {"tiers": [a_tier("reserved", maxNodes=1), a_tier("on-demand")]})
    fleet.cloud.sold_out_tiers.add("on-demand")
    for name in "ab":
        add_channel(fleet, name)
    fleet.advance(STEP_SECONDS, step=STEP_SECONDS)
    assert fleet.condition(POOL, "CapacityShort")[0] == "OutOfStock"


def test_a_forced_drain_switches_while_the_standbys_update_is_waiting_for_a_boot(fleet):
    set_tiers(fleet, "cloud")
    add_channel(fleet, "a", **FAILOVER)
    fleet.advance(BOOT_SECONDS + STEP_SECONDS, step=STEP_SECONDS)
    add_channel(fleet, "a", restartedAt=rfc3339(int(fleet.clock.time)), **FAILOVER)
    fleet.advance(2)
    standby = fleet.get("job/a/backup/web").status
    assert (standby.deferred.reason, standby.move.phase) == ("Replacing", "preparing")
    drain(fleet, "job/a/primary/web", force=True)
    fleet.advance(3)
    assert active_role(fleet, "bundle/a") == ("backup", "Planned")
