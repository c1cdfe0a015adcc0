"""Merges the output of several jobs by time."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from queue import Empty, Queue
from threading import Thread
from typing import NamedTuple

from rmctl.resources.instants import rfc3339_milliseconds
from rmctl.resources.records.log_lines import Line

REORDER_SECONDS = 1.0
"""How long a followed line waits for earlier lines of other jobs. The server polls each job twice per second."""
RELIST_SECONDS = 3.0
MAX_QUEUED_LINES = 10_000


class Period(NamedTuple):
    """The bounds of `--since` and `--until`, in the format of `Line.order`. An empty bound is open."""

    since: str = ""
    until: str = ""

    @classmethod
    def of(cls, since: float | None, until: float | None) -> Period:
        return cls(*("" if at is None else rfc3339_milliseconds(at) for at in (since, until)))

    def is_before(self, line: Line) -> bool:
        """Return True if the period ends before the line. A line without a time may be within any period."""
        return bool(self.until and line.stamp) and line.order > self.until

    def includes(self, line: Line) -> bool:
        return not self.is_before(line) and not (line.is_precise and line.order < self.since)


class ReorderBuffer:
    """Holds the lines of followed jobs for a moment, so that they can be released in the order of their times."""

    def __init__(self) -> None:
        self._held: dict[str, deque[tuple[float, Line]]] = {}

    def add(self, line: Line, now: float) -> None:
        self._held.setdefault(line.job, deque()).append((now + REORDER_SECONDS, line))

    def release(self, now: float) -> Iterator[Line]:
        """Yield the earliest line for as long as it has waited long enough. Each job's lines stay in their order."""
        while self._held:
            earliest = min(self._held.values(), key=lambda held: held[0][1].order)
            due, line = earliest[0]
            if due > now:
                return
            earliest.popleft()
            if not earliest:
                del self._held[line.job]
            yield line


def follow(list_streams: Callable[[], Mapping[str, Iterator[Line]]]) -> Iterator[list[Line]]:
    """Yield batches of merged lines until every stream has ended.

    `list_streams` is called every few seconds, and the streams with new keys are followed too.
    """
    arrivals: Queue[Line | Exception | None] = Queue(MAX_QUEUED_LINES)
    buffer, seen, open_streams, next_listing = ReorderBuffer(), set[str](), 0, 0.0
    while open_streams or not seen:
        if time.monotonic() >= next_listing:
            for key, lines in list_streams().items():
                if key not in seen:
                    seen.add(key)
                    open_streams += 1
                    Thread(target=_forward, args=(lines, arrivals), daemon=True).start()
            if not seen:
                return
            next_listing = time.monotonic() + RELIST_SECONDS
        for arrival in _drain(arrivals):
            if isinstance(arrival, Line):
                buffer.add(arrival, time.monotonic())
            elif arrival is None:
                open_streams -= 1
            else:
                yield list(buffer.release(float("inf")))
                raise arrival
        yield list(buffer.release(time.monotonic() if open_streams else float("inf")))


def _forward(lines: Iterator[Line], arrivals: Queue[Line | Exception | None]) -> None:
    try:
        for line in lines:
            arrivals.put(line)
    except Exception as error:  # noqa: BLE001 (the main thread raises it)
        arrivals.put(error)
    else:
        arrivals.put(None)


def _drain(arrivals: Queue[Line | Exception | None]) -> Iterator[Line | Exception | None]:
    """Wait briefly for an arrival, and yield it with those that are already queued."""
    with suppress(Empty):
        yield arrivals.get(timeout=REORDER_SECONDS / 10)
        for _ in range(arrivals.qsize()):
            yield arrivals.get_nowait()
