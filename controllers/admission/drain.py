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
    if lookups.stored(ref) is None and lookups.stored(Ref("node", spec.node)) is None:
        return [FieldError("spec.node", f'node "{spec.node}" not found', "rmctl get nodes")]
    return []
