"""Collects the end of what a runner and its subprocesses print."""

from __future__ import annotations

import os
import select
import threading
from contextlib import suppress
from typing import IO

from rmctl.controllers.definitions.ipc.masking import SecretMask

MAX_BYTES = 16 * 1024
BUFFER_BYTES = 256 * 1024
"""Masking comes before truncation, so the buffer also holds the beginning of a secret that MAX_BYTES would cut."""
PIPE_BYTES = 1024 * 1024
"""The most that an unprivileged process can make a pipe hold, so that one read empties it."""
TRUNCATED = "[rmctl: earlier output was dropped]\n"


class RunnerOutput:
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._buffer = bytearray()
        self._has_overflowed = False
        self._pipe: IO[bytes] | None = None
        self._is_attached = threading.Event()

    def read(self, pipe: IO[bytes]) -> None:
        """Read the pipe to its end, and close it."""
        os.set_blocking(pipe.fileno(), False)
        poll = select.poll()
        poll.register(pipe, select.POLLIN)
        self._pipe = pipe
        self._is_attached.set()
        while not pipe.closed:
            poll.poll()
            with self._lock:
                if not self._drain():
                    self._pipe = None
                    pipe.close()

    def clear(self) -> None:
        self._copy(clears=True)

    def peek(self, mask: SecretMask) -> str:
        return _finish(*self._copy(clears=False), mask)

    def take(self, mask: SecretMask) -> str:
        """Return and forget the masked output, including all that the runner printed before its latest message."""
        return _finish(*self._copy(clears=True), mask)

    def _copy(self, *, clears: bool) -> tuple[bytes, bool]:
        self._is_attached.wait()
        with self._lock:
            self._drain()
            copy = bytes(self._buffer), self._has_overflowed
            if clears:
                self._buffer.clear()
                self._has_overflowed = False
        return copy

    def _drain(self) -> bool:
        """Return False at the end of the output."""
        if self._pipe is None:
            return False
        with suppress(BlockingIOError):
            chunk = os.read(self._pipe.fileno(), PIPE_BYTES)
            self._buffer += chunk
            self._has_overflowed |= len(self._buffer) > BUFFER_BYTES
            del self._buffer[:-BUFFER_BYTES]
            return bool(chunk)
        return True


def _finish(raw: bytes, has_overflowed: bool, mask: SecretMask) -> str:
    if not raw:
        return ""
    text = mask.text(raw.decode(errors="replace"), is_cut=has_overflowed)
    data = text.replace("\0", "\\x00").encode()  # PostgreSQL cannot store NUL
    if len(data) <= MAX_BYTES and not has_overflowed:
        return data.decode()
    end = data[len(TRUNCATED) - MAX_BYTES :].decode(errors="ignore")
    return TRUNCATED + (end.partition("\n")[2] or end)
