"""Amounts held over time intervals, and their peak total within a window."""

from __future__ import annotations

import math
from collections.abc import Iterable
from itertools import accumulate
from operator import itemgetter
from typing import NamedTuple


class Hold(NamedTuple):
    """An amount held during [`start`, `end`). None means unbounded.

    If `reservation` is set, the amount belongs to that reservation. If `inside` is also True, it belongs to a job that
    is using part of the reservation.
    """

    amount: int
    start: float | None = None
    end: float | None = None
    reservation: str | None = None
    inside: bool = False


def overlap(start: float | None, end: float | None, first: float | None, last: float | None) -> bool:
    """Return True if two half-open intervals overlap."""
    ended = end is not None and first is not None and end <= first
    later = start is not None and last is not None and start >= last
    return not ended and not later


def effective_end(end: float | None, now: float | None) -> float | None:
    """Return the end time of a job's allocation, or None if that time has passed.

    A job that runs past its end time keeps holding the capacity until it has stopped.
    """
    return None if end is not None and now is not None and end <= now else end


def held_at(holds: Iterable[Hold], at: float) -> int:
    """Return the total amount held at one instant."""
    return _total([hold for hold in holds if _covers(hold, at)])


def peak(holds: Iterable[Hold], start: float | None, end: float | None) -> int:
    """Return the highest total amount held at any time from `start` to `end`.

    Amounts that jobs use inside a reservation are not counted again on top of that reservation.
    """
    begin = -math.inf if start is None else start
    stop = math.inf if end is None else end
    changes: list[tuple[float, int, str | None, bool]] = []
    shared: dict[str | None, list[int]] = {}  # what a reservation holds, and what its jobs use; the larger counts
    for amount, since, until, reservation, inside in holds:
        first = -math.inf if since is None else since
        last = math.inf if until is None else until
        if begin < last and first < stop and first < last:
            changes += ((first, amount, reservation, inside), (last, -amount, reservation, inside))
            if inside and reservation is not None:
                shared[reservation] = [0, 0]
    changes.sort(key=itemgetter(0, 1))  # at the same instant, ends come first
    if not shared:
        return max(accumulate([change[1] for change in changes], initial=0))
    total = highest = 0
    for _, change, reservation, inside in changes:
        if (parts := shared.get(reservation)) is None:
            total += change
        else:
            total -= max(parts)
            parts[inside] += change
            total += max(parts)
        highest = max(highest, total)
    return highest


def _covers(hold: Hold, at: float | None) -> bool:
    """Return True if the hold is active at `at`, where None means the beginning of time."""
    has_started = hold.start is None or (at is not None and hold.start <= at)
    return has_started and (hold.end is None or at is None or hold.end > at)


def _total(holds: Iterable[Hold]) -> int:
    total = 0
    reserved: dict[str, int] = {}
    inside: dict[str, int] = {}
    for hold in holds:
        if hold.reservation is None:
            total += hold.amount
        else:
            part = inside if hold.inside else reserved
            part[hold.reservation] = part.get(hold.reservation, 0) + hold.amount
    return total + sum(max(reserved.get(name, 0), inside.get(name, 0)) for name in reserved.keys() | inside.keys())
