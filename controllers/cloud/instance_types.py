"""Uses a tier's spec and catalog to select the instance types that it can launch, and explains any exclusions."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from enum import Enum, auto

from rmctl.resources.kinds.cloud_traits import traits_of
from rmctl.resources.kinds.pool import InstanceShape, Tier
from rmctl.resources.tier_catalog import Offering, TierCatalog
from rmctl.resources.type_patterns import is_pattern, matches


class Exclusion(Enum):
    """The reason why a type is excluded even though it matches a pattern."""

    ARCHITECTURE = auto()
    FLEXIBLE = auto()
    PARTIAL_GPU = auto()
    ZONES = auto()
    NO_DRIVERS = auto()
    NO_PRICE = auto()


def shapes_of(tier: Tier, catalog: TierCatalog) -> tuple[InstanceShape, ...]:
    """Return the shapes in launch order.

    If the tier chooses the cheapest type, they are sorted by price. Otherwise the declared types come first, followed
    by the matches of each pattern, sorted by price.
    """
    shapes = [_priced(tier, catalog, shape) for shape in tier.candidate_instance_types]
    taken = {shape.instance_type for shape in shapes}
    for pattern in tier.instance_types:
        usable = (offering for offering in _matching(catalog, pattern) if not _exclusion(tier, catalog, offering))
        discovered = [_discovered(tier, offering) for offering in usable if offering.shape.instance_type not in taken]
        shapes += sorted(discovered, key=_price)
        taken.update(shape.instance_type for shape in discovered)
    return tuple(sorted(shapes, key=_price) if tier.chooses_cheapest else shapes)


def is_declared(tier: Tier, instance_type: str) -> bool:
    return any(shape.instance_type == instance_type for shape in tier.candidate_instance_types)


def obstacle_of(tier: Tier, catalog: TierCatalog) -> str | None:
    """Return the reason why the catalog blocks all launches in the tier, or None."""
    if catalog.awaits == tier.name:
        return f"it is waiting for {tier.kind} to report its {_awaited_data(tier)}"
    if catalog.awaits:
        return f"tier {catalog.awaits} is tried first, and is waiting for its provider's catalog"
    if tier.machine is not None and tier.machine.stock_image is not None and not catalog.image:
        cause = f": {catalog.problems['image']}" if "image" in catalog.problems else " yet"
        return f"stock image {tier.machine.stock_image} has not been resolved{cause}"
    if tier.instance_types and not shapes_of(tier, catalog):
        error = catalog.problems.get("types") or catalog.problems.get("prices")
        return f"it has no instance types: {error or next(empty_patterns(tier, catalog), 'none are known yet')}"
    return None


def empty_patterns(tier: Tier, catalog: TierCatalog) -> Iterator[str]:
    """Yield an explanation for each pattern that matches nothing, unless a provider error already explains it."""
    if catalog.query is None or "types" in catalog.problems:
        return
    for pattern in tier.instance_types:
        offerings = _matching(catalog, pattern)
        reasons = Counter(_exclusion(tier, catalog, offering) for offering in offerings)
        if None in reasons or any(matches(shape.instance_type, [pattern]) for shape in tier.candidate_instance_types):
            continue
        if not offerings:
            is_family = "." not in pattern and not is_pattern(pattern)
            hint = f'; for a whole family, write "{pattern}.*"' if is_family else ""
            yield f'"{pattern}" matches no {tier.kind} instance type in {catalog.query.region}{hint}'
        elif Exclusion.NO_PRICE not in reasons or "prices" not in catalog.problems:
            nearest = max((reason for reason in reasons if reason), key=lambda reason: reason.value)
            example = next(offering for offering in offerings if _exclusion(tier, catalog, offering) is nearest)
            reason = _describe_exclusion(nearest, tier, catalog, example)
            yield f'"{pattern}" matches no usable type: {example.shape.instance_type} {reason}'


def _matching(catalog: TierCatalog, pattern: str) -> list[Offering]:
    return [offering for offering in catalog.types if matches(offering.shape.instance_type, (pattern,))]


def _exclusion(tier: Tier, catalog: TierCatalog, offering: Offering) -> Exclusion | None:
    machine = tier.machine
    if machine is not None and offering.architecture != machine.architecture:
        return Exclusion.ARCHITECTURE
    if offering.flexible:
        return Exclusion.FLEXIBLE
    if offering.partial_gpu:
        return Exclusion.PARTIAL_GPU
    zones = catalog.zones_of(tier.launch_subnets, tier.zones)
    if offering.zones is not None and not (offering.zones if zones is None else zones.intersection(offering.zones)):
        return Exclusion.ZONES
    if offering.shape.gpus and machine is not None and machine.stock_image is not None and not machine.setup:
        return Exclusion.NO_DRIVERS
    if offering.shape.price_per_hour is None and offering.shape.instance_type not in tier.prices:
        return Exclusion.NO_PRICE
    return None


def _describe_exclusion(exclusion: Exclusion, tier: Tier, catalog: TierCatalog, offering: Offering) -> str:
    match exclusion:
        case Exclusion.ARCHITECTURE:
            return f"is {offering.architecture}, which does not match the tier's machine.architecture"
        case Exclusion.FLEXIBLE:
            return "has a flexible size; declare it in candidateInstanceTypes"
        case Exclusion.PARTIAL_GPU:
            return "has only a fraction of a GPU, and needs the GRID driver; declare it in candidateInstanceTypes"
        case Exclusion.ZONES:
            if not offering.zones:
                return "is not offered in any zone of the region"
            zones = ", ".join(sorted(catalog.zones_of(tier.launch_subnets, tier.zones) or ()))
            return f"is not offered in the tier's zones ({zones}), only in {', '.join(sorted(offering.zones))}"
        case Exclusion.NO_DRIVERS:
            return "has GPUs, and a stock image has no drivers; use machine.image, or install them in machine.setup"
        case Exclusion.NO_PRICE:
            return f"has no {tier.launch_mode} price from {tier.kind}; set one in the tier's prices"


def _priced(tier: Tier, catalog: TierCatalog, declared: InstanceShape) -> InstanceShape:
    """Fill in a declared type's missing price from the tier's price overrides or from the catalog."""
    if declared.price_per_hour is not None:
        return declared
    offering = catalog.offering(declared.instance_type)
    price = tier.prices.get(declared.instance_type, None if offering is None else offering.shape.price_per_hour)
    return declared if price is None else declared.model_copy(update={"price_per_hour": price})


def _discovered(tier: Tier, offering: Offering) -> InstanceShape:
    price = tier.prices.get(offering.shape.instance_type)
    return offering.shape if price is None else offering.shape.model_copy(update={"price_per_hour": price})


def _price(shape: InstanceShape) -> float:
    """A type without a price sorts last."""
    return math.inf if shape.price_per_hour is None else shape.price_per_hour


def _awaited_data(tier: Tier) -> str:
    if tier.instance_types:
        return "instance types and prices"
    if tier.machine is not None and tier.machine.stock_image is not None:
        return "stock image"
    if tier.launch_subnets:
        return "subnets' zones"
    return "shapes" if traits_of(tier.kind).has_flexible_shapes else "image"
