"""Validates a spare pool."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from rmctl.controllers.admission.lookups import Lookups
from rmctl.controllers.admission.missing_references import check_pool, check_templates
from rmctl.resources.kinds.pool import PoolSpec, Tier
from rmctl.resources.kinds.spare_pool import SparePoolSpec
from rmctl.resources.names import Ref
from rmctl.resources.type_patterns import is_pattern, matches
from rmctl.resources.validation import FieldError, Invalid, parse


def validate_spare_pool(ref: Ref, spec: SparePoolSpec, lookups: Lookups) -> list[FieldError]:
    """A spare pool must be named after its pool, which guarantees at most one per pool."""
    problems = check_pool("spec.pool", spec.pool, lookups)
    if spec.pool != ref.name:
        problems.append(FieldError("spec.pool", f'must be "{ref.name}", the name of the spare-pool'))
    elif not problems:
        with suppress(Invalid):  # the same request may contain an invalid pool
            problems += _spare_tiers(spec, parse(PoolSpec, lookups.pool(spec.pool)))
    return problems + check_templates("spec", spec, lookups)


def _spare_tiers(spec: SparePoolSpec, pool: PoolSpec) -> Iterator[FieldError]:
    """If the pool has no elastic tier, its spares are self-registered nodes, so any shape is valid."""
    elastic = [tier.name for tier in pool.tiers if tier.scale_out == "elastic"]
    for index, name in enumerate(spec.tiers or ()):
        if name not in elastic:
            message = f'"{name}" is not an elastic tier of pool {spec.pool}: {", ".join(elastic) or "it has none"}'
            yield FieldError(f"spec.tiers[{index}]", message)
    for tier in spec.tiers_in(pool):
        yield from _spare_shape(spec, tier)


def _spare_shape(spec: SparePoolSpec, tier: Tier) -> list[FieldError]:
    types, patterns = [shape.instance_type for shape in tier.candidate_instance_types], tier.instance_types
    tier_label = f"tier {tier.name}" if spec.tiers else f"tier {tier.name}, the first elastic tier in pool {spec.pool}"
    problems = []
    is_selected = matches(spec.shape.instance_type, patterns) and not is_pattern(spec.shape.instance_type)
    if spec.shape.instance_type not in types and not is_selected:
        message = (
            f'"{spec.shape.instance_type}" is not an instance type of {tier_label}: {", ".join((*types, *patterns))}'
        )
        problems.append(FieldError("spec.shape.instanceType", message))
    if tier.region not in (None, spec.shape.region):
        message = f'"{spec.shape.region}" is not the region of {tier_label}: {tier.region}'
        problems.append(FieldError("spec.shape.region", message))
    return problems
