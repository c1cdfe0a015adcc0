"""Applies the pool's `queue` to a reservation that needs capacity."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from rmctl.controllers.scheduling.conversions import claim_of
from rmctl.controllers.scheduling.placement_requests import reservation_request
from rmctl.controllers.scheduling.turn import TooLarge, Turn, total_demand
from rmctl.placement import Claim, FleetView, PoolPolicy
from rmctl.placement.gang import member_request
from rmctl.resources.kinds.pool_queue import QueueStatus
from rmctl.resources.kinds.reservation import Reservation
from rmctl.resources.records.allocation import Allocation


def held_claims(resource: Reservation, turn: Turn | None, current: Sequence[Allocation]) -> list[Claim]:
    """Return the claims of the nominations that the reservation must respect: none if it preempts or is booked."""
    return [] if turn is None or resource.spec.preempts or current else turn.held_claims()


def check(
    resource: Reservation,
    turn: Turn | None,
    fleet: FleetView,
    policy: PoolPolicy,
    *,
    booking: Sequence[Allocation],
    current: Sequence[Allocation],
) -> QueueStatus | TooLarge | None:
    """Return None if the placer's result stands, and otherwise why the reservation waits.

    `booking` is what the placer found, and `current` is the booking that it would replace, which `fleet` excludes.
    """
    if turn is None or (current and not booking):
        return None
    request, gang = reservation_request(resource, turn.now), resource.spec.gang
    if request.end is not None and resource.spec.duration_seconds is None and not booking:
        request = replace(request, end=None) if request.at_once else request  # a fixed end cannot be postponed
    is_same_window = bool(current) and _window(current[0]) == _window(booking[0])
    return turn.check(
        [request] if gang is None else [member_request(request, number) for number in range(gang.size)],
        fleet,
        policy,
        fits=bool(booking),
        charge=total_demand(map(claim_of, booking), fleet) or None,
        replaced=total_demand(map(claim_of, current), fleet) if is_same_window else None,
    )


def _window(allocation: Allocation) -> tuple[float | None, float | None]:
    return allocation.starts_at, allocation.ends_at
