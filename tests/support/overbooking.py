"""Finds the devices that a ledger has booked beyond their capacity."""

from __future__ import annotations

from collections import Counter

from rmctl.resources.devices import WHOLE
from rmctl.resources.records.allocation import Allocation


def overbooked(claimed: list[Allocation]) -> list[tuple[str, str, float]]:
    """Return the overbooked devices. Usage peaks at the start of a booking, so only those times are checked."""
    starts = {a.starts_at for a in claimed if a.devices}
    overbookings = []
    for at in starts:
        units: Counter[tuple[str, str]] = Counter()
        for a in claimed:
            if a.starts_at is not None and at is not None and a.starts_at <= at < (a.ends_at or 1e18):
                for booking in a.devices:
                    units[a.node, booking.device] += booking.units
        overbookings += [(node, device, at) for (node, device), sum_ in units.items() if sum_ > WHOLE]
    return overbookings
