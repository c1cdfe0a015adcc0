"""Charts over time: the vCPU that pools had, and how many of them were claimed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import NamedTuple

from rmctl.store.capacity import usage
from rmctl.store.capacity.fleet_rooms import Room
from rmctl.store.db.transaction import Tx

HEIGHT = 100


class Period(NamedTuple):
    name: str
    step_seconds: int
    steps: int


DAY = Period("24 hours", usage.SAMPLE_SECONDS, 96)
DAY_BY_HOURS = Period("24 hours", 3600, 24)
MONTH = Period("30 days", 6 * 3600, 120)


class Trend(NamedTuple):
    """vCPU in each step, the present one last. `drawn` are the SVG paths of capacity and claims."""

    period: str
    label: str
    capacity: tuple[float, ...]
    claimed: tuple[float, ...]
    drawn: tuple[str, str]


def read_trends(tx: Tx, period: Period, pool: str | None = None) -> Mapping[str, Trend]:
    """By pool, without those that had no capacity in the period."""
    found = usage.peaks(tx, period.step_seconds, period.steps, pool)
    return {name: _trend(period, rooms) for name, rooms in found.items() if any(room.capacity for room in rooms)}


def _trend(period: Period, rooms: Sequence[Room]) -> Trend:
    capacity, claimed = tuple(room.capacity / 1000 for room in rooms), tuple(room.claimed / 1000 for room in rooms)
    top, (peak, among) = max(*capacity, *claimed), max(zip(claimed, capacity, strict=True))
    label = f"Peak in {period.name}: {peak:,g} of {among:,g} vCPU claimed"
    return Trend(period.name, label, capacity, claimed, (_area(capacity, top), _area(claimed, top)))


def _area(values: Sequence[float], top: float) -> str:
    """Each value is one unit wide."""
    levels = groupby(HEIGHT - round(value / top * HEIGHT) for value in values)
    return f"M0 {HEIGHT}{''.join(f'V{y}h{len(list(same))}' for y, same in levels)}V{HEIGHT}z"
