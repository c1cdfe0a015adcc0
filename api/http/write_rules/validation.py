"""Checks that every kind shares: preconditions, immutable fields, system labels and unknown fields."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from rmctl.api.http.envelope import Submission
from rmctl.api.http.problems import conflict, stale
from rmctl.api.http.queries import Validation
from rmctl.api.http.write_rules.hooks import hooks_of
from rmctl.resources import merge
from rmctl.resources.canonical_json import Document
from rmctl.resources.labels import SYSTEM
from rmctl.resources.registry import BY_NAME
from rmctl.resources.resource import USER_ANNOTATION, Spec
from rmctl.resources.seals import map_strings, without_seals
from rmctl.resources.validation import FieldError, Invalid, parse, without_unknown_fields
from rmctl.resources.wire import to_wire
from rmctl.store.resource_rows import AnyResource

UNCONDITIONAL_WRITE_HINT = "to write it anyway, remove metadata.uid and metadata.resourceVersion from the document"


class CheckedSpec(NamedTuple):
    """The spec to store. `parsed` is None if there are errors."""

    document: Document
    parsed: Spec | None
    errors: list[FieldError]
    warnings: list[str]


def check_preconditions(live: AnyResource | None, submission: Submission) -> None:
    """Raise a conflict if the submission's uid or resource version does not match the live resource."""
    ref = submission.ref
    if submission.uid and live is None:
        raise conflict(ref, f"no longer exists (have uid {submission.uid})", hint=UNCONDITIONAL_WRITE_HINT)
    if submission.uid and live is not None and submission.uid != live.uid:
        message = f"has been deleted and recreated (have uid {submission.uid}, now {live.uid})"
        raise conflict(ref, message, hint=UNCONDITIONAL_WRITE_HINT)
    version = submission.resource_version
    if version is not None and (live is None or version != live.resource_version):
        raise stale(ref, version, None if live is None else live.resource_version, hint=UNCONDITIONAL_WRITE_HINT)


def ignored_fields(live: AnyResource | None, submission: Submission) -> list[str]:
    """Return a warning for each server-managed field that the client tried to change."""
    if not submission.sent:
        return []
    current: Document = to_wire(live) if live is not None else {"metadata": {}}
    statuses = (current.get("status"), map_strings(current.get("status"), without_seals))  # as stored, and as shown
    warnings = []
    for key, value in submission.sent.items():
        if key == USER_ANNOTATION:
            warnings.append(f"the annotation {key} is reserved, and was ignored; the server sets metadata.user")
        elif value not in (statuses if key == "status" else (current["metadata"].get(key),)):
            path = "status" if key == "status" else f"metadata.{key}"
            warnings.append(f"{path} is set by the server; the submitted value was ignored")
    return warnings


def immutable_errors(live: AnyResource, spec: Mapping[str, Any]) -> list[FieldError]:
    return [
        FieldError(f"spec.{name}", "field is immutable")
        for name in hooks_of(live.ref.kind).immutable
        if not merge.same(live.document.get(name), spec.get(name))
    ]


def system_label_errors(live: AnyResource | None, labels: Mapping[str, str]) -> list[FieldError]:
    """Return errors for new or changed `rmctl/` labels. A client may send the current values back unchanged."""
    current = live.labels if live is not None else {}
    return [
        _system_label_error(key)
        for key, value in labels.items()
        if key.startswith(SYSTEM) and current.get(key) != value
    ]


def removed_system_label_errors(live: AnyResource, labels: Mapping[str, str]) -> list[FieldError]:
    return [_system_label_error(key) for key in live.labels if key.startswith(SYSTEM) and key not in labels]


def _system_label_error(key: str) -> FieldError:
    return FieldError(f"metadata.labels.{key}", "the rmctl/ prefix is reserved for system labels")


def check_spec(kind: str, spec: Document, validation: Validation, *, new: bool = True) -> CheckedSpec:
    """Validate a spec's fields. Unknown fields are errors under Strict, and are dropped otherwise.

    Stored resources may use the model's Python field names, such as `job_name`. New resources may not.
    """
    model = BY_NAME[kind].spec
    try:
        parsed = parse(model, spec, by_name=not new)
    except Invalid as invalid:
        if validation == "Strict":
            return CheckedSpec(spec, None, list(invalid.errors), [])
        try:
            known, unknown = without_unknown_fields(model, spec, by_name=not new)
        except Invalid as remaining:
            return CheckedSpec(spec, None, list(remaining.errors), [])
        warnings = [error.message for error in unknown] if validation == "Warn" else []
        return check_spec(kind, known, "Strict", new=new)._replace(warnings=warnings)
    document = merge.without_nulls(spec)  # a null would count as an explicitly set field
    return CheckedSpec(document, parsed if document == spec else model.model_validate(document), [], [])
