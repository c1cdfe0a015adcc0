"""Builds presenters for the wire-format resources returned by lists, watches and the change log."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pydantic import ValidationError

from rmctl.api.http.presenters.base import Presenter
from rmctl.api.http.presenters.job import JobPresenter
from rmctl.api.http.presenters.registry import present
from rmctl.resources.canonical_json import Document
from rmctl.resources.registry import stored_kind
from rmctl.resources.resource import ManagedResource, Spec, Status
from rmctl.resources.wire import from_wire


def presenter_of(document: Document, now: float) -> Presenter[Any]:
    """Return a document's presenter. Invalid documents get the generic presenter, so that listing them cannot fail."""
    kind = stored_kind(document["kind"])
    spec, status = document.get("spec") or {}, document.get("status") or {}
    try:
        typed = kind.spec.model_validate(spec), kind.status.model_validate(status)
    except ValidationError:
        common = {name: status[name] for name in ("observedGeneration", "conditions") if name in status}
        return Presenter(from_wire(document, ManagedResource, Spec(), Status.model_validate(common)), now)
    return present(from_wire(document, kind.resource, *typed), now)


def runs_stopped(document: Document) -> bool:
    """Return True if this is a job that is still running after `rmctl stop`."""
    presenter = presenter_of(document, 0.0)
    return isinstance(presenter, JobPresenter) and presenter.runs_stopped


def condition(document: Document, type_: str) -> Mapping[str, Any]:
    """Return the condition of this type, or an empty mapping."""
    conditions = (document.get("status") or {}).get("conditions") or ()
    return next((entry for entry in conditions if entry.get("type") == type_), {})


def counted(number: int, singular: str, plural: str) -> str:
    return f"{number} {singular if number == 1 else plural}"
