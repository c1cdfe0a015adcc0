"""Looks up time marks in a log's `.times` file, which can hold a mark per line and is therefore searched in place."""

from __future__ import annotations

import os
from bisect import bisect_left
from collections.abc import Callable, Iterator
from contextlib import suppress
from io import BytesIO
from pathlib import Path
from typing import BinaryIO, NamedTuple

from rmctl.resources.instants import rfc3339, rfc3339_milliseconds

MAX_MARK_BYTES = 64


class TimeMark(NamedTuple):
    """The time at which the output reached a byte offset of its log file."""

    offset: int
    at: float


def read_marks(path: Path, is_reached: Callable[[TimeMark], bool]) -> Iterator[TimeMark]:
    """Yield the marks, starting shortly before the first for which `is_reached` is true. It must stay true after it."""
    with suppress(FileNotFoundError), path.open("rb") as file:
        header_end = len(file.readline()) - 1
        positions = range(header_end, file.seek(0, os.SEEK_END))

        def is_past(position: int) -> bool:
            mark = next(_marks_after(file, position), None)
            return mark is None or is_reached(mark)

        yield from _marks_after(file, header_end + max(0, bisect_left(positions, True, key=is_past) - MAX_MARK_BYTES))


def _marks_after(file: BinaryIO, position: int) -> Iterator[TimeMark]:
    file.seek(position)
    file.readline()
    while (line := file.readline()).endswith(b"\n"):  # otherwise, it is still being written
        with suppress(ValueError):  # a full disk has cut it short
            offset, at = line.split()
            yield TimeMark(int(offset), float(at))


def stamp_lines(data: bytes, start: TimeMark, path: Path, *, begins_line: bool, is_precise: bool) -> bytes:
    """Prefix each line that starts in `data` with the time of the last mark at or before it.

    `start` is the offset of `data`, with the time to use if there is no such mark. Unless the marks are precise, the
    time is in whole seconds, and may be up to a second early.
    """
    marks = read_marks(path, lambda mark: mark.offset > start.offset)
    (offset, at), upcoming, parts = start, next(marks, None), []
    stamp = b""
    for line in BytesIO(data):
        while upcoming is not None and upcoming.offset <= offset:
            at, upcoming, stamp = upcoming.at, next(marks, None), b""
        if begins_line:
            stamp = stamp or f"{rfc3339_milliseconds(at) if is_precise else rfc3339(int(at))} ".encode()
            parts.append(stamp)
        parts.append(line)
        offset, begins_line = offset + len(line), True
    return b"".join(parts)
