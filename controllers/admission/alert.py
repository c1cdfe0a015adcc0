"""Validates an alert."""

from __future__ import annotations

from rmctl.controllers.admission.lookups import ErrorsAndWarnings, Lookups
from rmctl.controllers.admission.missing_references import check_secret
from rmctl.resources.kinds.alert import AlertSpec
from rmctl.resources.names import Ref
from rmctl.resources.reasons import list_names
from rmctl.resources.records.problem import SERVER_DELAYS
from rmctl.resources.suggestions import closest, did_you_mean
from rmctl.resources.validation import MAX_ERRORS

CONDITION_NAMES = frozenset((*list_names(), *SERVER_DELAYS))


def validate_alert(ref: Ref, spec: AlertSpec, lookups: Lookups) -> ErrorsAndWarnings:
    """Unknown conditions and reasons only produce warnings, because custom kinds can define their own."""
    problems = [
        error
        for index, receiver in enumerate(spec.to)
        if receiver.url is not None
        for error in check_secret(ref, f"spec.to[{index}].url", receiver.url, lookups)
    ]
    unknown = [name for name in spec.after or () if name not in CONDITION_NAMES]
    return [*problems, *map(_unknown_condition, unknown[:MAX_ERRORS])]


def _unknown_condition(name: str) -> str:
    suggestion = did_you_mean(closest(name, sorted(CONDITION_NAMES)))
    return f"spec.after.{name}: no built-in kind has this condition or reason{suggestion}"
