"""Finds when a job has to leave its reservation. The scheduler, the warning signal and every listing ask here."""

from __future__ import annotations

from collections.abc import Iterable

from rmctl.placement.node import Claim


def deadline(claim: Claim, bookings: Iterable[Claim]) -> float | None:
    """Return the end of the claim, or of the last booking that takes it over without a gap. None means never.

    `claim` ends with the job's reservation, and `bookings` are those that are held for the job.
    """
    end = claim.end
    following = (booking for booking in bookings if booking.node == claim.node and _supplies(booking, claim))
    for booking in sorted(following, key=lambda booking: booking.start or 0.0):
        if end is not None and (booking.start or 0.0) <= end and booking.overlaps(end, None):
            end = booking.end
    return end


def _supplies(booking: Claim, claim: Claim) -> bool:
    """A job keeps its devices, and cannot combine two reservations."""
    if booking.reservation == claim.reservation:
        return False
    if claim.devices:
        booked = dict(booking.devices)
        return all(units <= booked.get(device, 0) for device, units in claim.devices)
    held = booking.amounts.by_name()
    shared = [(amount, held[name]) for name, amount in claim.amounts.by_name().items() if amount and held.get(name)]
    return bool(shared) and all(needed <= amount for needed, amount in shared)
