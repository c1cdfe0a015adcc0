"""Relays a container's output, including across engine restarts.

Output is read from a stream that is attached before the container starts. The engine's log is not a reliable source,
because it is truncated when full, whether or not it has been read, and Docker stores only text in it. The log is used
only to fill the gap after a lost connection.

Like every module that the shim imports, this one uses only the standard library.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

TAIL_BYTES = 4096
GAP_MARKER = b"\n[rmctl: output may be missing here: the container engine was unavailable]\n"


class OutputRelay:
    """Writes output and remembers the last bytes, to locate the resume position in the engine's log."""

    def __init__(self, write: Callable[[bytes], None]) -> None:
        self._write = write
        self._offset = 0
        self._tail = b""
        self._last_output_at = 0.0

    def follow(self, stream: Iterator[bytes], written: bytes = b"") -> None:
        """Copy a stream until it ends, skipping any prefix that repeats the end of `written`."""
        for data in _skip_overlap(stream, written):
            self._write(data)
            self._offset += len(data)
            self._tail = (self._tail + data)[-TAIL_BYTES:]
            self._last_output_at = time.time()

    def catch_up(self, read_log: Callable[[float], bytes]) -> bytes:
        """Write and return the missed output. `read_log` returns the engine's log since a Unix time."""
        requested_at, log = time.time(), read_log(0.0)
        position = self._find_resume_position(log)
        if position is None:
            missed = read_log(self._last_output_at)
            self._write(GAP_MARKER)
        else:
            missed = log[position:]
        self._write(missed)
        self._offset, self._last_output_at = len(log), requested_at
        self._tail = (missed if position is None and missed else log)[-TAIL_BYTES:]
        return missed

    def _find_resume_position(self, log: bytes) -> int | None:
        """Return where the written output ends in the log. The offset is only valid until the log is truncated."""
        if self._offset <= len(log) and log.endswith(self._tail, 0, self._offset):
            return self._offset
        index = log.rfind(self._tail)
        return None if index < 0 else index + len(self._tail)


def _skip_overlap(stream: Iterator[bytes], written: bytes) -> Iterator[bytes]:
    """Yield the stream, skipping its shortest prefix that is also a suffix of `written`."""
    buffered = b""
    for data in stream:
        sizes = range(len(buffered) + 1, min(len(buffered) + len(data), len(written)) + 1)
        buffered += data
        view = memoryview(buffered)
        repeated = next((size for size in sizes if written.endswith(view[:size])), 0)
        if repeated or buffered not in written:
            buffered = buffered[repeated:]
            break
    yield buffered
    yield from stream
