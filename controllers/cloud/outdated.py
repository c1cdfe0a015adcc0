"""Decides whether a running instance still matches its tier."""

from __future__ import annotations

from rmctl.controllers.cloud.instance_description import describe
from rmctl.controllers.cloud.instance_types import is_declared
from rmctl.controllers.cloud.supply import Supply
from rmctl.resources.durations import HOUR
from rmctl.resources.kinds.node import InstanceDescription, Node
from rmctl.resources.kinds.pool import PoolSpec, Tier
from rmctl.resources.type_patterns import matches

NOT_COMPARED = {"stock_image", "subnets", "tags"}
"""The resolved image and the instance's own subnet are compared instead. Tags do not affect an instance."""


def find_difference(node: Node, pool: PoolSpec, supply: Supply, now: float) -> str | None:
    """Return why the node's instance is outdated, or None. A value that is not known never counts."""
    spec, tier = node.spec, pool.tier(node.spec.tier or "")
    if spec.provider == "agent":
        return None
    if tier is None or tier.kind != spec.provider or tier.scale_out != "elastic":
        return f"tier {spec.tier} was removed"
    if tier.max_age_hours is not None and now >= node.created_at + tier.max_age_hours * HOUR:
        return f"it is older than {tier.max_age_hours:g} hours"
    if spec.instance is None or supply.obstacle(tier):
        return None
    wanted, name = describe(tier, spec.instance.shape, supply.catalog(tier)), spec.instance.shape.instance_type
    if not has_type(tier, name):
        return f"its tier no longer has the type {name}"
    places = (("region", spec.region, tier.region and (tier.region,)), ("subnet", spec.subnet, wanted.machine.subnets))
    for noun, place, allowed in (*places, ("zone", spec.zone, () if tier.launch_subnets else tier.zones)):
        if place and allowed and place not in allowed:
            return f"its tier no longer has the {noun} {place}"
    old, new = settings_of(spec.instance), settings_of(wanted)
    return next((f"its tier's {field} has changed" for field in new if old[field] != new[field]), None)


def has_type(tier: Tier, name: str) -> bool:
    return is_declared(tier, name) or matches(name, tier.instance_types)


def settings_of(instance: InstanceDescription) -> dict[str, object]:
    """The order of a list does not matter."""
    values = instance.machine.model_dump(mode="json", by_alias=True, exclude=NOT_COMPARED).items()
    machine = {f"machine.{name}": sorted(set(value)) if isinstance(value, list) else value for name, value in values}
    volume = instance.root_volume and instance.root_volume.model_dump(mode="json")
    return {**machine, "launchMode": instance.launch_mode, "rootVolume": volume}
