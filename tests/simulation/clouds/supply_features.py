"""Traits that give a cloud realistic timing and shortages. Most add a scenario that follows the run's actions."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref
from tests.simulation.jobs import late_sources
from tests.simulation.workloads.features import Feature, register
from tests.support.builders import a_bundle, a_job_entry

if TYPE_CHECKING:
    from tests.simulation.clouds.cloud_mix import CloudMix

TRAITS: list[Feature] = []
MIN_BOOT_SECONDS = 30.0
MAX_BOOT_SECONDS = 240.0
NOTICE_SECONDS = 120.0
STORM_NOTICES = 3
"""From the third early reclaim on, a job tries a later tier."""
RESERVATION = "cr-0123456789abcdef0"


@register(TRAITS, 0.4)
def slow_boots(mix: CloudMix) -> None:
    """A boot can outlast a spot notice, a backoff and a drain."""
    mix.cloud.odds = replace(mix.cloud.odds, least_boot_seconds=MIN_BOOT_SECONDS, boot_seconds=MAX_BOOT_SECONDS)
    for tier in mix.tiers:
        tier |= {"provisionTimeoutMs": 280_000, "startupGraceMs": 300_000}


@register(TRAITS, 0.2, excludes=("spares", "two_spares"))
def full_reservation(mix: CloudMix) -> None:
    """A capacity reservation for one instance comes before the other tiers. `maxNodes` may not say how large it is."""
    tier = deepcopy(mix.tiers[0]) | {"name": "reserved", "launchMode": "reserved"}
    tier["machine"]["capacityReservation"] = RESERVATION
    if mix.pick(True, False):
        tier["maxNodes"] = 1
    mix.cloud.reservation_sizes[RESERVATION] = 1
    mix.tiers.insert(0, tier)


@register(TRAITS, 0.4, requires=("spot", "slow_boots"))
def spot_storm(mix: CloudMix) -> None:
    mix.scenarios.append(partial(_reclaim_in_waves, mix))


def _reclaim_in_waves(mix: CloudMix) -> None:
    machines = mix.world.machines
    notices = 0
    while notices < STORM_NOTICES:
        mix.wait_for_nodes()
        instances = [instance for instance in mix.cloud.booted() if instance.request.launch_mode == "spot"]
        if not instances:
            return
        for instance in instances:
            machines.announce(instance, "spotInterruption", NOTICE_SECONDS)
            mix.world.scheduler.later(NOTICE_SECONDS, partial(machines.reclaim, instance.id))
        notices += len(instances)
        mix.world.counts["storm notices"] += len(instances)
        mix.world.scheduler.sleep(NOTICE_SECONDS + 1)
        while len(mix.cloud.booted()) < sum(instance.boots for instance in mix.cloud.live_instances):
            mix.world.scheduler.sleep(5.0)


@register(TRAITS, 0.2)
def sold_out_tier(mix: CloudMix) -> None:
    """One tier has no capacity for a while, unlike the others in the same zones, and loses an instance meanwhile."""
    mix.scenarios.append(partial(_sell_out, mix))


def _sell_out(mix: CloudMix) -> None:
    if (instance := mix.pick_instance()) is None:
        return
    mix.cloud.sold_out_tiers.add(instance.request.tier)
    mix.world.machines.reclaim(instance.id)
    mix.world.scheduler.sleep(mix.pick(20.0, 60.0))
    mix.cloud.sold_out_tiers.clear()


@register(TRAITS, 0.15)
def dead_zone(mix: CloudMix) -> None:
    """A zone's instances go silent. It still accepts launches, but nothing joins there."""
    mix.scenarios.append(partial(_cut_off_zone, mix))


def _cut_off_zone(mix: CloudMix) -> None:
    if (instance := mix.pick_instance()) is None:
        return
    world = mix.world
    mix.cloud.dead_zones.add(instance.zone)
    for booting in (each for each in mix.cloud.live_instances if each.zone == instance.zone):
        booting.boots = booting in mix.cloud.booted()
    names = {each.request.node for each in mix.cloud.live_instances if each.zone == instance.zone}
    links = [node.link for node in world.nodes if node.name in names]
    for link in links:
        link.cut()
    seconds = world.lost_seconds + 45
    world.disturb(seconds)
    world.scheduler.sleep(seconds)
    mix.cloud.dead_zones.clear()
    for link in links:
        link.restore()


@register(TRAITS, 0.2)
def scheduled_event(mix: CloudMix) -> None:
    """A bundle with a start and an end time, which needs an instance and may end before that has booted."""
    mix.scenarios.append(partial(_schedule_event, mix))


def _schedule_event(mix: CloudMix) -> None:
    world = mix.world
    lead_seconds = mix.pick(5.0, 30.0)
    seconds = lead_seconds + mix.pick(20.0, 30.0 + mix.cloud.odds.boot_seconds)
    now = world.scheduler.now
    times = {"startDateTime": rfc3339(now + lead_seconds), "endDateTime": rfc3339(now + seconds)}
    entry = a_job_entry("event", requirements={"requiredCapacity": 3}, parameters={"version": 0})
    mix.apply_manifest(Ref("bundle", "event", "default"), a_bundle(entry, **times))
    world.counts["ends"] += 1
    world.run_fault("event", partial(world.scheduler.sleep, seconds))


@register(TRAITS, 0.1)
def late_source(mix: CloudMix) -> None:
    mix.scenarios.append(partial(late_sources.lose_and_regain_source, mix))


@register(TRAITS, 0.5, requires=("backup", "spot"))
def durable_replica(mix: CloudMix) -> None:
    mix.bundle["resiliencePolicy"]["bothInterruptible"] = "forbid"
