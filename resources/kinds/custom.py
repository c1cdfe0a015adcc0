"""Resources of custom kinds, whose models are declared in a definition file."""

from __future__ import annotations

from typing import Any

from pydantic import ConfigDict

from rmctl.resources.canonical_json import Document
from rmctl.resources.model import Frozen
from rmctl.resources.resource import ManagedResource, Spec, Status

RESERVED = ("observedGeneration", "conditions", "workflowRun")
"""Status fields that are managed by the runtime."""


class DefinedSpec(Spec):
    """A custom kind's spec, as validated by the definition's own model."""

    model_config = ConfigDict(extra="allow")


class WorkflowRun(Frozen):
    """The resource's most recently requested workflow run."""

    request_id: str
    """The key under which the resource requested the run."""
    run_id: str
    """The ID of the run."""
    state: str
    """The state of the run."""
    attempt: int
    """The run's attempt number."""


class DefinedStatus(Status):
    """A custom kind's status: the runtime's fields plus those declared by the definition."""

    model_config = ConfigDict(extra="allow")

    workflow_run: WorkflowRun | None = None
    """The resource's most recently requested workflow run."""

    @property
    def own(self) -> Document:
        """The status fields reported by the definition."""
        return dict(self.model_extra or {})


class Defined(ManagedResource[DefinedSpec, DefinedStatus]):
    """A resource of a custom kind."""


def status_of(own: Document, **runtime_fields: Any) -> DefinedStatus:
    """Build a status from the definition's fields and the runtime's, which are passed in snake case."""
    return DefinedStatus.model_validate({**own, **runtime_fields})
