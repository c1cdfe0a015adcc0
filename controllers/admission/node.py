"""Validates a node."""

from __future__ import annotations

from rmctl.controllers.admission.lookups import Lookups
from rmctl.controllers.admission.missing_references import check_pool, check_templates
from rmctl.controllers.admission.referenced_specs import list_items
from rmctl.resources.kinds.cloud_traits import BUILT_IN
from rmctl.resources.kinds.node import NodeSpec
from rmctl.resources.names import Ref
from rmctl.resources.validation import FieldError


def validate_node(ref: Ref, spec: NodeSpec, lookups: Lookups) -> list[FieldError]:
    problems = _provider(ref, spec, lookups) + _spare_templates(ref, spec, lookups)
    pool = lookups.pool(spec.pool)
    if pool is None:
        return [*check_pool("spec.pool", spec.pool, lookups), *problems]
    tiers = [str(tier.get("name")) for tier in list_items(pool, "tiers")]
    if spec.tier is None or spec.tier in tiers:
        return problems
    message = f'pool "{spec.pool}" has no tier "{spec.tier}"'
    return [FieldError("spec.tier", message, f"tiers: {', '.join(tiers)}"), *problems]


def _provider(ref: Ref, spec: NodeSpec, lookups: Lookups) -> list[FieldError]:
    if spec.provider in (*BUILT_IN, "agent"):
        return []
    stored, known = lookups.stored(ref), (*BUILT_IN, *lookups.providers(), "agent")
    if spec.provider in known or (isinstance(stored, NodeSpec) and stored.provider == spec.provider):
        return []
    return [FieldError("spec.provider", f'"{spec.provider}" is not one of {", ".join(known)}')]


def _spare_templates(ref: Ref, spec: NodeSpec, lookups: Lookups) -> list[FieldError]:
    """Report a spare node's unknown templates, except those already present in the stored spec."""
    if spec.spare is None:
        return []
    problems = check_templates("spec.spare", spec.spare, lookups)
    stored = lookups.stored(ref) if problems else None
    spare = stored.spare if isinstance(stored, NodeSpec) else None
    existing_errors = (
        set() if spare is None else {error.message for error in check_templates("spec.spare", spare, lookups)}
    )
    return [error for error in problems if error.message not in existing_errors]
