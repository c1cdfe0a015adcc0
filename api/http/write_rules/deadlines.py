"""Checks the times that a write sets against the clock: the end of a protection, and `endDateTime`."""

from __future__ import annotations

import math
from collections.abc import Mapping
from operator import attrgetter

from rmctl.api.http.problems import conflict, invalid
from rmctl.controllers.admission.drain import check_node
from rmctl.controllers.admission.lookups import Lookups
from rmctl.resources.commands import command
from rmctl.resources.instants import rfc3339, timestamp
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL, protection_problem
from rmctl.resources.names import Ref, bundle_of
from rmctl.resources.resource import Spec
from rmctl.resources.validation import FieldError
from rmctl.store.db.transaction import Tx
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


def check_drained_node(_tx: Tx, drain: Drain, lookups: Lookups) -> None:
    """A drain whose time is over needs no node, since its manifest outlives the instance that it has terminated."""
    if not drain.is_missed and (errors := check_node(drain.spec.node, lookups)):
        raise invalid(errors, drain.ref)


def check_restart(live: AnyResource, spec: Spec | None, now: float) -> None:
    """Raise a conflict for a restart that would run nothing. `stop --now` also sets `restartedAt`, and is allowed."""
    if isinstance(spec, BundleSpec):
        ends = [timestamp(end) if (end := spec.end_of(entry.job_name)) else math.inf for entry in spec.jobs]
    elif isinstance(spec, JobSpec) and spec.active:
        ends = [spec.end_date_time or math.inf]
    else:
        return
    requests = attrgetter("restarted_at", "retried_at", "rerun_at")
    if (last := max(ends, default=math.inf)) <= now and requests(spec) != requests(live.spec):
        hint = f"{command('edit', bundle_of(live.ref))}   # to set a later endDateTime"
        raise conflict(live.ref, f"cannot be restarted: it has reached its endDateTime, {rfc3339(last)}", hint=hint)
