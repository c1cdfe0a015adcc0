"""Validates an alert."""

from __future__ import annotations

import difflib

from rmctl.controllers.admission.lookups import ErrorsAndWarnings, Lookups
from rmctl.controllers.admission.missing_references import check_secret
from rmctl.resources.kinds.alert import AlertSpec
from rmctl.resources.names import Ref
from rmctl.resources.records.condition_names import CONDITION_NAMES


def validate_alert(ref: Ref, spec: AlertSpec, lookups: Lookups) -> ErrorsAndWarnings:
    """Unknown conditions and reasons only produce warnings, because custom kinds can define their own."""
    problems = [
        error
        for index, receiver in enumerate(spec.to)
        if receiver.url is not None
        for error in check_secret(ref, f"spec.to[{index}].url", receiver.url, lookups)
    ]
    return [*problems, *(_unknown_condition(name) for name in spec.after if name not in CONDITION_NAMES)]


def _unknown_condition(name: str) -> str:
    close_matches = difflib.get_close_matches(name, sorted(CONDITION_NAMES), n=1, cutoff=0.6)
    suggestion = f" (did you mean {close_matches[0]}?)" if close_matches else ""
    return f"spec.after.{name}: no built-in kind has this condition or reason{suggestion}"
