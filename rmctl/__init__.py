"""The public API for writing custom kinds and workflows."""

from __future__ import annotations

from rmctl.resources.version import VERSION

TYPE_CHECKING = False  # avoids importing typing, since every job's shim loads this package

if TYPE_CHECKING:
    from typing import Any

    from rmctl.controllers.definitions.sdk.child_runs import NoWorkflow, Run
    from rmctl.controllers.definitions.sdk.context import Cancelled, Context
    from rmctl.controllers.definitions.sdk.effects import Effect, EffectMismatch, ObserveFailed
    from rmctl.controllers.definitions.sdk.jobs import JobResult
    from rmctl.controllers.definitions.sdk.models import Definition, Metadata, Resource, Spec, Status, resource_manager
    from rmctl.controllers.definitions.sdk.related import Object
    from rmctl.controllers.definitions.sdk.results import (
        KEEP,
        Result,
        condition_false,
        condition_true,
        condition_unknown,
    )
    from rmctl.controllers.definitions.sdk.workflows import StepFailed, Workflow, WorkflowContext, workflow
    from rmctl.resources.conditions import Condition
    from rmctl.resources.names import safe_name
    from rmctl.resources.records.effect import Absent, Applied, Deferred, Rejected, Unknown

__version__ = VERSION
__all__ = [
    "KEEP",
    "Absent",
    "Applied",
    "Cancelled",
    "Condition",
    "Context",
    "Deferred",
    "Definition",
    "Effect",
    "EffectMismatch",
    "JobResult",
    "Metadata",
    "NoWorkflow",
    "Object",
    "ObserveFailed",
    "Rejected",
    "Resource",
    "Result",
    "Run",
    "Spec",
    "Status",
    "StepFailed",
    "Unknown",
    "Workflow",
    "WorkflowContext",
    "condition_false",
    "condition_true",
    "condition_unknown",
    "resource_manager",
    "safe_name",
    "workflow",
]
_EXPORTS_BY_MODULE = {
    "rmctl.controllers.definitions.sdk.child_runs": ("NoWorkflow", "Run"),
    "rmctl.controllers.definitions.sdk.workflows": ("StepFailed", "Workflow", "WorkflowContext", "workflow"),
    "rmctl.controllers.definitions.sdk.context": ("Cancelled", "Context"),
    "rmctl.controllers.definitions.sdk.related": ("Object",),
    "rmctl.controllers.definitions.sdk.results": (
        "KEEP",
        "Result",
        "condition_false",
        "condition_true",
        "condition_unknown",
    ),
    "rmctl.controllers.definitions.sdk.models": (
        "Definition",
        "Metadata",
        "Resource",
        "Spec",
        "Status",
        "resource_manager",
    ),
    "rmctl.controllers.definitions.sdk.effects": ("Effect", "EffectMismatch", "ObserveFailed"),
    "rmctl.controllers.definitions.sdk.jobs": ("JobResult",),
    "rmctl.resources.conditions": ("Condition",),
    "rmctl.resources.names": ("safe_name",),
    "rmctl.resources.records.effect": ("Absent", "Applied", "Deferred", "Rejected", "Unknown"),
}


def __getattr__(name: str) -> Any:
    """Import exported names lazily, to keep CLI startup fast."""
    from importlib import import_module

    for module, names in _EXPORTS_BY_MODULE.items():
        if name in names:
            return getattr(import_module(module), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
