"""Validates a reservation."""

from __future__ import annotations

from rmctl.controllers.admission.lookups import Lookups
from rmctl.controllers.admission.missing_references import check_pool
from rmctl.resources.kinds.reservation import ReservationSpec
from rmctl.resources.names import Ref
from rmctl.resources.validation import FieldError


def validate_reservation(_ref: Ref, spec: ReservationSpec, lookups: Lookups) -> list[FieldError]:
    return check_pool("spec.pool", spec.pool, lookups)
