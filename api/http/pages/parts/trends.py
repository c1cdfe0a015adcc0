"""Time-series charts of each pool's total and claimed vCPU."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import NamedTuple

from rmctl.store.capacity import usage
from rmctl.store.capacity.fleet_capacity import CapacityUsage
from rmctl.store.db.transaction import Tx

HEIGHT = 100


class Period(NamedTuple):
    name: str
    step_seconds: int
    steps: int


DAY = Period("24 hours", usage.SAMPLE_SECONDS, 96)
DAY_HOURLY = Period("24 hours", 3600, 24)
MONTH = Period("30 days", 6 * 3600, 120)


class Trend(NamedTuple):
    """A pool's vCPU at each time step, oldest first. `drawn` holds the SVG paths for capacity and claimed vCPU."""

    period: str
    label: str
    capacity: tuple[float, ...]
    claimed: tuple[float, ...]
    drawn: tuple[str, str]


def read_trends(tx: Tx, period: Period, pool: str | None = None) -> Mapping[str, Trend]:
    """Return each pool's trend, omitting pools that had no capacity during the period."""
    peaks = usage.peaks(tx, period.step_seconds, period.steps, pool)
    return {
        name: _trend(period, samples) for name, samples in peaks.items() if any(sample.capacity for sample in samples)
    }


def _trend(period: Period, samples: Sequence[CapacityUsage]) -> Trend:
    capacity, claimed = (
        tuple(sample.capacity / 1000 for sample in samples),
        tuple(sample.claimed / 1000 for sample in samples),
    )
    top, (peak, peak_capacity) = max(*capacity, *claimed), max(zip(claimed, capacity, strict=True))
    label = f"Peak in {period.name}: {peak:,g} of {peak_capacity:,g} vCPU claimed"
    return Trend(period.name, label, capacity, claimed, (_area(capacity, top), _area(claimed, top)))


def _area(values: Sequence[float], top: float) -> str:
    """Return the SVG path of an area chart in which each value is one unit wide."""
    levels = groupby(HEIGHT - round(value / top * HEIGHT) for value in values)
    return f"M0 {HEIGHT}{''.join(f'V{y}h{len(list(same))}' for y, same in levels)}V{HEIGHT}z"
