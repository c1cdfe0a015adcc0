"""Samples a server's memory and descriptors, and judges whether they level off."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from statistics import median
from threading import Event
from typing import NamedTuple

import psutil

INTERVAL_SECONDS = 10
WINDOW_MINUTES = 10
"""Medians over this window hide requests in flight, and the periodic release of caches."""
WARM_UP_MINUTES = 30
MAX_GROWTH = 0.05
MAX_MIB = 250


class Sample(NamedTuple):
    minute: float
    mib: float
    descriptors: float
    threads: float

    def __str__(self) -> str:
        return (
            f"minute {self.minute:.0f}: {self.mib:.0f} MiB, {self.descriptors:g} descriptors, {self.threads:g} threads"
        )


class Footprint:
    def __init__(self, pid: int) -> None:
        self.samples: list[Sample] = []
        self._process = psutil.Process(pid)

    def run(self, stop: Event) -> None:
        began, process = time.monotonic(), self._process
        while not stop.wait(INTERVAL_SECONDS):
            minute, mib = (time.monotonic() - began) / 60, process.memory_info().rss / 2**20
            self.samples.append(Sample(minute, mib, process.num_fds(), process.num_threads()))


def typical(samples: Sequence[Sample], until_minute: float) -> Sample:
    """The medians of the window that ends at this minute."""
    window = [sample for sample in samples if until_minute - WINDOW_MINUTES < sample.minute <= until_minute]
    return Sample(*map(median, zip(*window, strict=True)))._replace(minute=until_minute)


def summary(samples: Sequence[Sample]) -> list[Sample]:
    last_minute = round(samples[-1].minute) if samples else 0
    return [typical(samples, minute) for minute in range(WINDOW_MINUTES, last_minute + 1, WINDOW_MINUTES)]


def violations(samples: Sequence[Sample]) -> Iterator[str]:
    """Growth is measured from the end of the warm-up, so a shorter day is judged only by its peak."""
    if (peak := max((sample.mib for sample in samples), default=0)) >= MAX_MIB:
        yield f"the server used {peak:.0f} MiB; the limit is {MAX_MIB}"
    if not samples or samples[-1].minute < WARM_UP_MINUTES + WINDOW_MINUTES:
        return
    warm, last = typical(samples, WARM_UP_MINUTES), typical(samples, samples[-1].minute)
    if last.mib >= warm.mib * (1 + MAX_GROWTH) or last.descriptors >= warm.descriptors * (1 + MAX_GROWTH):
        yield f"the server grew from {warm} to {last}"
