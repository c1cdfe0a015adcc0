"""Validates a reservation."""

from __future__ import annotations

from rmctl.controllers.admission.lookups import ErrorsAndWarnings, Lookups
from rmctl.controllers.admission.missing_references import check_pool
from rmctl.resources.kinds.reservation import ReservationSpec
from rmctl.resources.names import Ref
from rmctl.resources.quoting import quoted
from rmctl.resources.validation import FieldError


def validate_reservation(ref: Ref, spec: ReservationSpec, lookups: Lookups) -> ErrorsAndWarnings:
    findings: list[FieldError | str] = [*check_pool("spec.pool", spec.pool, lookups)]
    if spec.holder and lookups.bundle(ref.project, spec.holder_bundle) is None:
        findings.append(
            f"spec.holder: {quoted(spec.holder)} names no bundle or job in project {ref.project}, so nothing can use "
            "the reservation yet; to reserve for a person or a team, use --user or --for-project"
        )
    return findings
