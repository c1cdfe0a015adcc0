"""Captures a tier's last good launch settings, and substitutes them after a halt or a boot timeout."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from rmctl.controllers.cloud.instance_description import describe
from rmctl.controllers.cloud.join_backoff import is_untried
from rmctl.controllers.cloud.outdated import has_type, settings_of
from rmctl.controllers.cloud.supply import Supply
from rmctl.resources.instants import whole_milliseconds
from rmctl.resources.kinds.cloud_traits import SSM_PREFIX
from rmctl.resources.kinds.node import InstanceDescription, Node
from rmctl.resources.kinds.pool import InstanceShape, JoinHistory, Pool, Tier
from rmctl.resources.kinds.tier_rollout import LastGoodSettings, TierRollout
from rmctl.resources.model import updated
from rmctl.resources.records.machine import BOOT_TIMEOUT, LaunchBackoff
from rmctl.resources.values import changed


def capture(nodes: Sequence[Node]) -> LastGoodSettings | None:
    """Return the settings of the newest instance that has joined."""
    joined = (node for node in sorted(nodes, key=lambda node: -node.created_at) if node.status.boot_id is not None)
    described = [(node, node.spec.instance) for node in joined if node.spec.instance is not None]
    if not described:
        return None
    newest, instance = described[0]
    alike = [(node, each.shape) for node, each in described if settings_of(each) == settings_of(instance)]
    shapes = {shape.instance_type: shape for _, shape in sorted(alike, key=lambda pair: pair[1].total_capacity)}
    return LastGoodSettings(
        instance=instance.model_dump(mode="json", by_alias=True, exclude_defaults=True),
        shapes=tuple(shape.model_dump(mode="json", by_alias=True, exclude_defaults=True) for shape in shapes.values()),
        zones=tuple(sorted({node.spec.zone for node, _ in alike if node.spec.zone})),
        region=newest.spec.region,
    )


def track(pool: Pool, tier: Tier, joins: JoinHistory, nodes: Sequence[Node], supply: Supply) -> LastGoodSettings | None:
    """Return the tier's `joinedSettings`. An overflow tier may never have had an instance, so any tier's counts."""
    status = pool.status.tier(tier.name)
    recorded = None if status is None else status.joined_settings
    if supply.obstacle(tier) or not (shapes := supply.shapes(tier)):  # its rollout has yet to see any change
        return recorded
    instance = describe(tier, shapes[0], supply.catalog(tier))
    if joins.settings not in joins.joined and _image_of(instance) not in _joined_images(recorded, nodes):
        return None
    document = instance.model_dump(mode="json", by_alias=True, exclude_defaults=True)
    return LastGoodSettings(instance=document, shapes=(document["shape"],), region=tier.region)


def _joined_images(recorded: LastGoodSettings | None, nodes: Sequence[Node]) -> Iterator[tuple[object, ...]]:
    if recorded is not None:
        yield _image_of(InstanceDescription.model_validate(recorded.instance))
    for node in nodes:
        if node.status.boot_id is not None and node.spec.instance is not None:
            yield _image_of(node.spec.instance)


def _image_of(instance: InstanceDescription) -> tuple[object, ...]:
    machine = instance.machine
    return machine.image, machine.launch_template, machine.setup, machine.install


def is_specified_by(good: LastGoodSettings, tier: Tier, image: str = "") -> bool:
    """Return True if the tier has these settings. Without its resolved `image`, any that it could resolve to counts."""
    instance = InstanceDescription.model_validate(good.instance)
    if tier.machine is None or tier.machine.stock_image != instance.machine.stock_image:
        return False
    is_resolved = tier.machine.stock_image is not None or (tier.machine.image or "").startswith(SSM_PREFIX)
    machine = updated(tier.machine, image=image or instance.machine.image) if is_resolved else tier.machine
    own = updated(instance, machine=machine, launch_mode=tier.launch_mode, root_volume=tier.root_volume)
    has_places = _has_zones(good, tier) and set(instance.machine.subnets) <= set(machine.subnets)
    has_types = all(has_type(tier, shape.instance_type) for shape in _shapes(good))
    return settings_of(own) == settings_of(instance) and has_types and has_places and tier.region in (None, good.region)


def substitute(pool: Pool, supply: Supply) -> tuple[Pool, Supply]:
    """Return the pool and the supply to launch from. They are the arguments themselves unless a tier falls back."""
    for rollout in pool.status.improvement.rollouts if pool.status.improvement else ():
        good, tier = _find_fallback(pool, rollout, supply), pool.spec.tier(rollout.tier)
        if good is None or tier is None or pool.generation != pool.status.observed_generation:
            continue
        earlier = _with_settings(tier, good, supply)
        image = earlier.machine.image if earlier.machine else None
        catalog = supply.catalog(tier).model_copy(update={"image": image or "", "awaits": ""})
        earlier_supply = replace(supply, catalogs={**supply.catalogs, tier.name: catalog})
        if _is_last_resort(pool, tier) and not _can_launch(earlier, earlier_supply):
            others = (each for each in supply.launch_backoffs if not _is_timeout_of_new_settings(each, pool, rollout))
            earlier_supply = replace(earlier_supply, launch_backoffs=tuple(others))
        if _can_launch(earlier, earlier_supply) or not _can_launch(tier, supply):
            tiers = tuple(earlier if each is tier else each for each in pool.spec.tiers)
            pool, supply = changed(pool, spec=updated(pool.spec, tiers=tiers)), earlier_supply
    return pool, supply


def _find_fallback(pool: Pool, rollout: TierRollout, supply: Supply) -> LastGoodSettings | None:
    """After a boot timeout, no tier tries settings that have never joined.

    The job may be rescheduled before the rollout has halted, and may go on to another tier with the same new image.
    """
    good = rollout.last_good
    if rollout.halt is not None or good is None or good.problem or rollout.promoted_at is not None:
        return rollout.fallback
    has_timed_out = any(entry.code == BOOT_TIMEOUT for entry in supply.launch_backoffs)
    return good if has_timed_out and is_untried(pool, rollout.tier) else None


def _is_last_resort(pool: Pool, tier: Tier) -> bool:
    later = pool.spec.tiers[pool.spec.tiers.index(tier) + 1 :]
    return all(each.scale_out != "elastic" for each in later)


def _is_timeout_of_new_settings(backoff: LaunchBackoff, pool: Pool, rollout: TierRollout) -> bool:
    """Return True if the backoff has halted the rollout, or is about to."""
    if (backoff.tier, backoff.code) != (rollout.tier, BOOT_TIMEOUT):
        return False
    if rollout.halt is not None:
        return backoff.reason == rollout.halt.boot_error
    status = pool.status.tier(rollout.tier)
    return status is None or all(known.until != whole_milliseconds(backoff.until) for known in status.backoff)


def _with_settings(tier: Tier, good: LastGoodSettings, supply: Supply) -> Tier:
    instance, shapes = InstanceDescription.model_validate(good.instance), _shapes(good)
    earlier = updated(
        tier,
        machine=instance.machine,
        launch_mode=instance.launch_mode,
        root_volume=instance.root_volume,
        region=good.region,
        zones=tier.zones if _has_zones(good, tier) else good.zones,
    )
    if all(has_type(tier, shape.instance_type) for shape in shapes):
        return earlier
    names = {shape.instance_type for shape in shapes}
    current = supply.shapes(tier) if instance.machine == tier.machine else ()  # another image may not run on them
    others = (shape for shape in current if shape.instance_type not in names)
    return updated(earlier, candidate_instance_types=(*shapes, *others), instance_types=(), choose="first")


def _has_zones(good: LastGoodSettings, tier: Tier) -> bool:
    return not tier.zones or set(good.zones) <= set(tier.zones)


def _shapes(good: LastGoodSettings) -> tuple[InstanceShape, ...]:
    return tuple(map(InstanceShape.model_validate, good.shapes))


def _can_launch(tier: Tier, supply: Supply) -> bool:
    shapes = () if supply.obstacle(tier) else supply.shapes(tier)
    return any(supply.open_places(tier, shape.instance_type) for shape in shapes)
