"""Resource events."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

Severity = Literal["Normal", "Warning"]


@dataclass(frozen=True)
class Event:
    """An event. `type` is PascalCase. Repeats with the same type, severity and message share one row with a count."""

    type: str
    message: str
    severity: Severity = "Normal"
    payload: Mapping[str, Any] = field(default_factory=dict)


AUDIT = "AuditAppended"
"""The type of audit events, which are retained even after the resource is deleted."""
LIFECYCLE_EVENTS = (
    "ResourceCreated",
    "SpecChanged",
    "DeletionRequested",
    "ResourceDeleted",
    "EffectPending",
    "EffectApplied",
)
"""Event types that the store records for every resource. They add nothing to the resource's status and effects."""
