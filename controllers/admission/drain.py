"""Validates a drain or an interruption."""

from __future__ import annotations

from rmctl.controllers.admission.lookups import Lookups
from rmctl.resources.kinds.drain import DrainSpec
from rmctl.resources.kinds.interruption import InterruptionSpec
from rmctl.resources.names import Ref
from rmctl.resources.validation import FieldError


def validate_drain(ref: Ref, spec: DrainSpec | InterruptionSpec, lookups: Lookups) -> list[FieldError]:
    """A drain or interruption must be named after its node, which guarantees at most one of each per node."""
    if spec.node != ref.name:
        return [FieldError("spec.node", f'must be "{ref.name}", the name of the {ref.kind}')]
    if isinstance(spec, DrainSpec) and spec.window_end is not None:
        return []  # whether it needs its node depends on the time, which a cached check cannot read
    return check_node(spec.node, lookups) if lookups.stored(ref) is None else []


def check_node(node: str, lookups: Lookups) -> list[FieldError]:
    if lookups.stored(Ref("node", node)) is None:
        return [FieldError("spec.node", f'node "{node}" not found', "rmctl get nodes")]
    return []
