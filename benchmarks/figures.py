"""Results with their goals, and timing of alternating sides for ratios."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple


class Figure(NamedTuple):
    """A result with its goal. `ok` is None if there is no goal."""

    name: str
    figure: str
    goal: str
    ok: bool | None


def rate(work: Callable[[], int]) -> float:
    """The operations per second of `work`, which returns their number."""
    began = time.perf_counter()
    done = work()
    return done / (time.perf_counter() - began)


def busy_seconds(work: Callable[[], object]) -> float:
    """The processor time of this process during `work`."""
    began = time.process_time()
    work()
    return time.process_time() - began


def interleaved(rounds: int, *sides: Callable[[], int]) -> list[float]:
    """The median rate of each side. The sides alternate, so that other load on the machine affects all of them."""
    rates: list[list[float]] = [[] for _ in sides]
    for _ in range(rounds):
        for number, side in enumerate(sides):
            rates[number].append(rate(side))
    return [sorted(found)[len(found) // 2] for found in rates]


def percentile(values: list[float], share: float) -> float:
    return sorted(values)[min(int(len(values) * share), len(values) - 1)]
