"""Detects launches that were rejected because their capacity reservation cannot take the instance.

Neither provider documents an error code for every such case, so the reservation is inspected after a rejection.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass

from rmctl.controllers.cloud.provider_requests import MachineRequest
from rmctl.controllers.providers.machines.cloud import CallFailed

AMBIGUOUS = frozenset({"INVALID", "NOT_FOUND", "QUOTA", "NOT_OFFERED"})


@dataclass(frozen=True)
class CapacityReservation:
    state: str
    """The state as reported by the provider, in lowercase."""
    usable: bool
    zone: str
    available: Mapping[str, int]
    """The number of unused instances, by instance type."""


@contextmanager
def classify_reservation_errors(
    request: MachineRequest, find: Callable[[str, str], CapacityReservation | None]
) -> Iterator[None]:
    """Reclassify a failed launch as NO_CAPACITY if its capacity reservation is full, inactive or does not match.

    `find` looks up a capacity reservation by region and ID.
    """
    try:
        yield
    except CallFailed as error:
        name = request.capacity_reservation
        if name is None or error.kind not in AMBIGUOUS:
            raise
        try:
            reservation = find(request.region, name)
        except CallFailed:
            raise error from None
        obstacle = None if reservation is None else _obstacle(reservation, request)
        if obstacle is None:
            raise
        raise CallFailed("NO_CAPACITY", f"capacity reservation {name} {obstacle} ({error})") from None


def _obstacle(reservation: CapacityReservation, request: MachineRequest) -> str | None:
    if not reservation.usable:
        return f"is {reservation.state}"
    if request.zone and request.zone != reservation.zone:
        return f"is in {reservation.zone}, not in {request.zone}"
    if request.instance_type not in reservation.available:
        return f"does not cover {request.instance_type}"
    if reservation.available[request.instance_type] <= 0:
        return f"has no {request.instance_type} capacity left"
    return None
