"""Checks the times that a write sets against the clock: the end of a protection, and `endDateTime`."""

from __future__ import annotations

from collections.abc import Mapping

from rmctl.resources.instants import rfc3339, timestamp
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job_protection import PROTECTED_UNTIL, protection_problem
from rmctl.resources.names import Ref
from rmctl.resources.resource import Spec
from rmctl.resources.validation import FieldError
from rmctl.store.resource_rows import AnyResource


def protection_errors(
    ref: Ref, live: AnyResource | None, annotations: Mapping[str, str], now: float
) -> list[FieldError]:
    text = annotations.get(PROTECTED_UNTIL)
    is_new = text is not None and (live is None or live.annotations.get(PROTECTED_UNTIL) != text)
    problem = protection_problem(ref.kind, text or "", now) if is_new else ""
    return [FieldError(f"metadata.annotations[{PROTECTED_UNTIL}]", problem)] if problem else []


def past_end_errors(spec: Spec | None, live: AnyResource | None, now: float) -> list[FieldError]:
    """Reject each new or changed `endDateTime` that has passed. `spec` must have been admitted."""
    if not isinstance(spec, BundleSpec):
        return []
    errors = []
    for index, entry in enumerate(spec.jobs):
        end, before = spec.end_of(entry.job_name), live and live.spec.end_of(entry.job_name)
        if end and timestamp(end) <= now and (not before or timestamp(before) != timestamp(end)):
            path = f"spec.jobs[{index}].endDateTime" if entry.end_date_time else "spec.endDateTime"
            errors.append(FieldError(path, f"must be in the future, got {end}; it is now {rfc3339(int(now))}"))
    return list(dict.fromkeys(errors))
