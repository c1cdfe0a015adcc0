"""Finds how long a job can hold capacity before a reservation needs it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

from rmctl.placement.devices.topology import WHOLE
from rmctl.placement.node import Claim, NodeView
from rmctl.resources.intervals import Hold, held_at


def bookings_on(node: NodeView | None) -> Iterator[Claim]:
    """Yield the claims of the node's reservations."""
    claims = node.claims.values() if node is not None and node.timed else ()
    return (claim for claim in claims if claim.is_booking)


def find_booking(node: NodeView | None, reservation: str | None) -> Claim | None:
    return next((booking for booking in bookings_on(node) if booking.reservation == reservation), None)


def find_lender(claim: Claim, node: NodeView | None) -> Claim | None:
    """Return the first booking that would lack capacity if the job kept its claim beyond the claim's end."""
    if node is None or (end := claim.end) is None:
        return None
    later = (booking for booking in bookings_on(node) if booking.overlaps(end, None))
    for booking in sorted(later, key=lambda booking: (booking.start or 0.0, booking.allocation)):
        if _is_in_the_way(claim, booking, node, max(booking.start or end, end)):
            return booking
    return None


def _is_in_the_way(claim: Claim, booking: Claim, node: NodeView, at: float) -> bool:
    others = [other for other in (*node.claims.values(), *node.awaited()) if other.allocation != claim.allocation]

    def overflows(amounts_of: Callable[[Claim], Mapping[str, int]], capacity: Mapping[str, int]) -> bool:
        for name, amount in amounts_of(claim).items():
            holds = (Hold(amounts_of(c).get(name, 0), c.start, c.end, c.reservation, c.inside) for c in others)
            if amount and amounts_of(booking).get(name) and amount + held_at(holds, at) > capacity.get(name, 0):
                return True
        return False

    return (
        claim.exclusive
        or booking.exclusive
        or overflows(lambda each: each.amounts.by_name(), node.capacity.by_name())
        or overflows(lambda each: dict(each.devices), {device: WHOLE for device, _ in claim.devices})
    )
