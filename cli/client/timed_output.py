"""Reads the output of jobs as lines with times, and merges the lines of several jobs by time."""

from __future__ import annotations

import re
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from io import BytesIO
from queue import Empty, Queue
from threading import Thread
from typing import NamedTuple

from rmctl.resources.instants import rfc3339_milliseconds

STAMP = re.compile(rb"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(\.\d{3})?Z ")
SERVER_NOTICE = b"[rmctl: "
REORDER_SECONDS = 1.0
"""How long a followed line waits for earlier lines of other jobs. The server polls each job twice per second."""
RELIST_SECONDS = 3.0
MAX_QUEUED_LINES = 10_000


class Line(NamedTuple):
    """A line of a job's output, with its newline.

    `stamp` is the time as the node reported it, or empty. `order` is that time with milliseconds, which sorts as text;
    a line without a time has its predecessor's.
    """

    order: str
    stamp: str
    job: str
    text: bytes

    @property
    def is_precise(self) -> bool:
        return self.stamp == self.order != ""

    @property
    def is_untimed(self) -> bool:
        return not self.stamp and not self.text.startswith(SERVER_NOTICE)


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


def split_lines(job: str, blocks: Iterable[bytes], headers: Mapping[str, str], *, is_byte_tail: bool) -> Iterator[Line]:
    """Split a response into lines. `headers` must be filled in by the time the first block arrives."""
    order = ""
    for index, text in enumerate(line for block in blocks for line in BytesIO(block)):
        match = None if "rmctl-log-untimed" in headers else STAMP.match(text)
        if match is None and index == 0 and is_byte_tail and "rmctl-log-truncated" in headers:
            continue  # the tail starts within this line
        stamp = ""
        if match is not None:
            stamp, order = match[0][:-1].decode(), f"{match[1].decode()}{(match[2] or b'.000').decode()}Z"
        yield Line(order, stamp, job, text[match.end() if match else 0 :].removesuffix(b"\n") + b"\n")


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
