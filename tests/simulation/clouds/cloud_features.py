"""Features that the `clouds` profile adds to `mixed`: elastic tiers and provider failures."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref
from tests.simulation import stories
from tests.simulation.clouds import supply_features
from tests.simulation.model.hardware import GPU, GPU_MODEL, LARGE, SMALL, STOCK_IMAGE_ID, subnet_in, zones_of
from tests.simulation.workloads import features
from tests.simulation.workloads.features import Feature, register

if TYPE_CHECKING:
    from tests.simulation.clouds.cloud_mix import CloudMix

CAPABILITY = "fast"
WEIGHTS = {
    "count": 0.5,
    "backup": 0.25,
    "overlap": 0.3,
    "image": 0.35,
    "volume": 0.4,
    "final_drain": 0.25,
    "drain": 5,
    "good_update": 3,
    "migrate": 2,
    "stop_job": 2,
    "scale": 2,
    "lost_node": 0.7,
}
"""Weights of the `mixed` features that claim or release capacity. The other weights are scaled by `OTHER_SHARE`."""
OTHER_SHARE = 0.3


def _reweighted(shared: list[Feature]) -> list[Feature]:
    return [replace(feature, weight=WEIGHTS.get(feature.name, OTHER_SHARE * feature.weight)) for feature in shared]


TRAITS = _reweighted(features.TRAITS)
ACTIONS = _reweighted(features.ACTIONS)


# Pool traits. The pool starts with two elastic tiers, each with one instance type and two zones.


@register(TRAITS, 0.25)
def third_tier(mix: CloudMix) -> None:
    mix.add_tier()


@register(TRAITS, 0.7)
def spot(mix: CloudMix) -> None:
    mix.tiers[0]["launchMode"] = "spot"


@register(TRAITS, 0.5)
def several_types(mix: CloudMix) -> None:
    for tier in mix.tiers:
        tier["candidateInstanceTypes"].insert(mix.pick(0, 0, 1), SMALL.declaration)
        tier["choose"] = mix.pick("first", "cheapest")


@register(TRAITS, 0.4)
def subnets(mix: CloudMix) -> None:
    for tier in mix.tiers:
        tier["machine"]["subnets"] = [subnet_in(zone) for zone in tier.pop("zones")]


@register(TRAITS, 0.1, excludes=("subnets",))
def any_zone(mix: CloudMix) -> None:
    """The provider chooses the zone."""
    del mix.pick(*mix.tiers)["zones"]


@register(TRAITS, 0.3)
def max_nodes(mix: CloudMix) -> None:
    for tier in mix.tiers:
        tier["maxNodes"] = mix.pick(1, 2, 3)


@register(TRAITS, 0.2)
def spend_limit(mix: CloudMix) -> None:
    mix.limits["spendPerHour"] = mix.pick(1.0, 1.5, 2.5)


@register(TRAITS, 0.3)
def launch_limit(mix: CloudMix) -> None:
    mix.limits["machinesPerJobPerHour"] = mix.pick(1, 2)


@register(TRAITS, 0.2)
def labels(mix: CloudMix) -> None:
    mix.pick(*mix.tiers)["machine"]["labels"] = {"team": "video"}


@register(TRAITS, 0.12)
def spares(mix: CloudMix) -> None:
    shape = {"instanceType": LARGE.name, "region": mix.tiers[0]["region"]}
    document = {"pool": "local", "targetCount": 1, "shape": shape}
    create = partial(stories.put, Ref("spare-pool", "local"), document)
    mix.later(partial(stories.write, mix.world, create), seconds=0.0)


# Workload traits


@register(TRAITS, 1.0, requires=("image",))
def engines(mix: CloudMix) -> None:
    for tier in mix.some_tiers():
        tier["machine"] |= {"containers": True, "image": f"ami-{tier['name']}"}


@register(TRAITS, 0.25)
def gpu(mix: CloudMix) -> None:
    mix.web["requirements"] |= {"requiredGpuCapacity": mix.pick(0.5, 1), "requiredGpuModel": GPU_MODEL}
    for tier in mix.some_tiers():
        tier["candidateInstanceTypes"].append(GPU.declaration)


@register(TRAITS, 0.2)
def capability(mix: CloudMix) -> None:
    mix.web["requirements"]["requiredCapabilities"] = [CAPABILITY]
    for tier in mix.some_tiers():
        for shape in tier["candidateInstanceTypes"]:
            shape["capabilities"] = [CAPABILITY]


@register(TRAITS, 0.25, excludes=("capability",))
def discovered_types(mix: CloudMix) -> None:
    for tier in mix.some_tiers():
        tier["instanceTypes"] = [f"{shape['instanceType']}*" for shape in tier.pop("candidateInstanceTypes")]


@register(TRAITS, 0.2, excludes=("gpu",))
def stock_image(mix: CloudMix) -> None:
    machine = mix.pick_tier()["machine"]
    del machine["image"]
    machine |= {"stockImage": "debian-12", "install": {"url": "https://example.org/rmctl.whl", "sha256": "0" * 64}}


@register(TRAITS, 0.7, requires=("backup",))
def separate_zones(mix: CloudMix) -> None:
    mix.bundle["resiliencePolicy"]["sameAz"] = "forbid"


# Provider failures. As a trait, a failure is present from the start. As an action, it begins mid-run.


@register(TRAITS, 0.2)
@register(ACTIONS, 1)
def sold_out_zone(mix: CloudMix) -> None:
    mix.cloud.full.add(mix.pick_zone())


@register(TRAITS, 0.15)
@register(ACTIONS, 1)
def sold_out_type(mix: CloudMix) -> None:
    tier = mix.pick_tier()
    for instance_type in mix.pick([SMALL], [LARGE], [SMALL, LARGE, GPU]):
        mix.cloud.refused_types[tier["region"], instance_type.name] = mix.pick("NO_CAPACITY", "NO_CAPACITY", "QUOTA")


@register(TRAITS, 0.15)
@register(ACTIONS, 1.5)
def outage(mix: CloudMix) -> None:
    region = mix.pick_tier()["region"]
    mix.cloud.outages[region] = mix.pick("UNKNOWN", "UNKNOWN", "THROTTLED", "CREDENTIALS")
    if mix.pick(True, False):
        mix.later(partial(mix.cloud.outages.pop, region, None), seconds=mix.pick(5, 25))


@register(TRAITS, 0.12)
@register(ACTIONS, 0.7)
def late_launch_failure(mix: CloudMix) -> None:
    mix.cloud.failing.add(mix.pick_zone())


@register(TRAITS, 0.12)
@register(ACTIONS, 0.7)
def broken_image(mix: CloudMix) -> None:
    mix.cloud.broken_images.add(mix.pick_tier()["machine"].get("image", STOCK_IMAGE_ID))


@register(TRAITS, 0.15)
def refused_terminations(mix: CloudMix) -> None:
    """Some providers return NOT_FOUND when the caller lacks permission."""
    mix.cloud.termination_refusal = mix.pick("PROTECTED", "INVALID", "NOT_FOUND", "LATER", "CREDENTIALS")


TRAITS += supply_features.TRAITS


# Actions


@register(ACTIONS, 8, requires=("spot",))
def spot_notice(mix: CloudMix) -> None:
    """The provider reclaims an instance after a notice. Spot capacity often runs out at the same time."""
    if (instance := mix.pick_instance(launch_mode="spot")) is not None:
        seconds = mix.pick(35, 45)
        mix.world.machines.announce(instance, "spotInterruption", seconds)
        mix.world.scheduler.later(seconds, partial(mix.world.machines.reclaim, instance.id))
        if mix.pick(True, False):
            mix.cloud.full.update(zones_of(instance.region))


@register(ACTIONS, 1.5, requires=("spot",))
def rebalance_notice(mix: CloudMix) -> None:
    if (instance := mix.pick_instance(launch_mode="spot")) is not None:
        mix.world.machines.announce(instance, "rebalanceRecommendation")


@register(ACTIONS, 1)
def reclaim(mix: CloudMix) -> None:
    """The provider reclaims an instance without notice."""
    if (instance := mix.pick_instance()) is not None:
        mix.world.machines.reclaim(instance.id)


@register(ACTIONS, 1)
def delete_launching_node(mix: CloudMix) -> None:
    """Deleting a node with running jobs can take ten minutes, so that case is left to the `cloud` profile."""
    if (instance := mix.pick_instance()) is not None and mix.world.find_node(instance.request.node) is None:
        mix.world.client.write(partial(stories.delete, Ref("node", instance.request.node)))


@register(ACTIONS, 8, requires=("volume",))
def stop_with_data(mix: CloudMix) -> None:
    """`rmctl stop --now`, which keeps the job's volumes."""
    mix.patch_job(lambda now: {"active": False, "restartedAt": rfc3339(now)})
