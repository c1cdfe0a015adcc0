"""Passes the output of a container on, also over a restart of its engine.

The output is read from a stream that is attached before the container starts. The engine's own log cannot serve for
that: it is cut when it is full, whether or not it was read, and Docker stores only text in it. It fills the gap after
a lost connection.

Uses only the standard library, as everything that the shim imports.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

TAIL_BYTES = 4096
GAP = b"\n[rmctl: output may be missing here: the container engine was away]\n"


class Relay:
    """Writes output, and remembers its end in order to find the place again in the engine's log."""

    def __init__(self, write: Callable[[bytes], None]) -> None:
        self._write = write
        self._offset = 0
        self._tail = b""
        self._heard_at = 0.0

    def follow(self, stream: Iterator[bytes], written: bytes = b"") -> None:
        """Write a stream until it ends. It may begin with the end of `written`, which is not repeated."""
        for data in _without_repeat(stream, written):
            self._write(data)
            self._offset += len(data)
            self._tail = (self._tail + data)[-TAIL_BYTES:]
            self._heard_at = time.time()

    def catch_up(self, read_log: Callable[[float], bytes]) -> bytes:
        """Write and return the output that was missed. `read_log` returns the engine's log since a unix time."""
        asked_at, log = time.time(), read_log(0.0)
        place = self._find_place(log)
        if place is None:
            missed = read_log(self._heard_at)
            self._write(GAP)
        else:
            missed = log[place:]
        self._write(missed)
        self._offset, self._heard_at = len(log), asked_at
        self._tail = (missed if place is None and missed else log)[-TAIL_BYTES:]
        return missed

    def _find_place(self, log: bytes) -> int | None:
        """The end of the written output in the log. The offset is right only until the engine first cuts its log."""
        if self._offset <= len(log) and log.endswith(self._tail, 0, self._offset):
            return self._offset
        found = log.rfind(self._tail)
        return None if found < 0 else found + len(self._tail)


def _without_repeat(stream: Iterator[bytes], written: bytes) -> Iterator[bytes]:
    """The stream without the shortest beginning with which `written` ends."""
    held = b""
    for data in stream:
        sizes = range(len(held) + 1, min(len(held) + len(data), len(written)) + 1)
        held += data
        view = memoryview(held)
        repeated = next((size for size in sizes if written.endswith(view[:size])), 0)
        if repeated or held not in written:
            held = held[repeated:]
            break
    yield held
    yield from stream
