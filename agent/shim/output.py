"""Writes a job's output to numbered log files, which are never renamed, and reads the tail.

All instances of a job on a node share one log directory:

    000017.log     output, with secrets masked
    000017.times   a JSON header that identifies the instance and how many bytes it wrote before this file, followed
                   by one line per time mark: a byte offset and the time at which the output reached it

The instance directory has links to the two most recent files, `log` and `log.1`. Version 0.1 shims wrote only these two
files. Like every module that the shim imports, this one uses only the standard library.
"""

from __future__ import annotations

import json
import os
import time
from contextlib import suppress
from typing import Any, NamedTuple

from rmctl.agent.shim.files import PRIVATE_DIRECTORY, PRIVATE_FILE
from rmctl.agent.shim.secrets import SecretFilter

MAX_FILE_BYTES = 8 * 1024 * 1024
MIN_FILES = 4
"""A job's log is split into at least this many files, however small its size limit is."""
LINE_RESERVE_DIVISOR = 8
"""A file is rotated at the first line break in its last eighth. A line is split only if it reaches the size limit."""
TAIL_BYTES = 64 * 1024
CREATE_FLAGS = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND | os.O_CLOEXEC
TIME_MARK_INTERVAL_SECONDS = 1.0
"""The longest period of output that shares one time mark."""
PRECISE_MARK_INTERVAL_SECONDS = 0.001
FREE_MARK_BYTES = 64 * 1024
"""Marks are precise while they take at most this much space, plus half the size of their log file."""
DELETED = "deleted"
"""A marker file for a deleted job. The agent removes marked directories after a retention period."""


class Writer:
    """Writes a job's output without ever blocking the job. On a full disk, output is dropped and the loss is logged.

    `config` holds the log directory, the number of bytes to retain, the secrets, and the instance's identity. If the
    directory is `shared` by instances that run concurrently, the limit applies to each one's own files.
    """

    def __init__(self, instance: str, config: dict[str, Any], *, shared: bool = False) -> None:
        self._own_numbers: list[int] | None = [] if shared else None
        self._instance = instance
        self._directory: str = config["folder"]
        self._retained_bytes: int = config["keep"]
        self._max_file_bytes: int = min(MAX_FILE_BYTES, self._retained_bytes // MIN_FILES)
        self._rotate_from: int = self._max_file_bytes - self._max_file_bytes // LINE_RESERVE_DIVISOR
        self._at_line_end = True
        self._facts: dict[str, Any] = config["facts"]
        self._secrets = SecretFilter(text.encode("utf-8", "surrogateescape") for text in config["secrets"])
        self._file = self._times = -1
        self._size = 0
        self._before = 0
        """The number of output bytes before this file, including lost ones."""
        self._last_mark_at = 0.0
        self._mark_bytes = 0
        self._lost = 0
        self._lost_since = 0.0
        self._problem = ""

    @property
    def offset(self) -> int:
        """The number of output bytes so far, including lost ones."""
        return self._before + self._size + self._lost

    def write(self, data: bytes) -> None:
        self._write(self._secrets.mask(data))

    def write_notice(self, text: str) -> None:
        """Add a line of rmctl's own before or after the output of a job or task."""
        start = "" if self._at_line_end else "\n"
        self.write(f"{start}[rmctl: {text}]\n".encode(errors="backslashreplace"))
        self.finish()

    def finish(self) -> None:
        """Flush the remaining output after the job or task has exited."""
        self._write(self._secrets.flush())
        if self._lost:
            with suppress(OSError):
                self._rotate()
                self._log_lost_output()

    def _write(self, data: bytes) -> None:
        written = 0
        try:
            while written < len(data):
                if self._file < 0 or self._is_full() or (self._lost and self._size):
                    self._rotate()
                if self._lost:
                    self._log_lost_output()
                self._write_time_mark()
                written += self._append(data[written : self._find_cut(data, written)])
        except OSError as error:
            self._problem = error.strerror or str(error)
        if written < len(data):
            self._lost_since = self._lost_since if self._lost else time.time()
            self._lost += len(data) - written

    def _is_full(self) -> bool:
        return self._size >= (self._rotate_from if self._at_line_end else self._max_file_bytes)

    def _find_cut(self, data: bytes, start: int) -> int:
        """Return the end offset of the part of `data[start:]` that belongs in the current file."""
        limit = start + max(self._max_file_bytes - self._size, 1)
        newline = data.find(b"\n", start + max(self._rotate_from - self._size - 1, 0), limit)
        return limit if newline < 0 else newline + 1

    def _log_lost_output(self) -> None:
        self._append(_lost_line(self._lost, self._lost_since, time.time(), self._problem))
        self._lost = 0

    def _append(self, data: bytes) -> int:
        written = os.write(self._file, data)
        self._size += written
        self._at_line_end = data.endswith(b"\n", 0, written)
        return written

    def _rotate(self) -> None:
        """Start the next file, and remove the oldest files that exceed the job's limit.

        A new file is always started after output was lost, so that readers see the gap between files.
        """
        os.makedirs(self._directory, PRIVATE_DIRECTORY, exist_ok=True)
        with suppress(FileNotFoundError):
            os.unlink(os.path.join(self._directory, DELETED))
        number, times = self._claim_number()
        path, before = os.path.join(self._directory, f"{number:06}"), self.offset
        try:
            header = {**self._facts, "began": time.time(), "before": before, "precise": True}
            os.write(times, json.dumps(header).encode() + b"\n")
            file = os.open(f"{path}.log", CREATE_FLAGS, PRIVATE_FILE)
        except OSError:
            os.close(times)
            os.unlink(f"{path}.times")
            raise
        for handle in (self._file, self._times):
            if handle >= 0:
                os.close(handle)
        self._file, self._times, self._size, self._last_mark_at, self._before = file, times, 0, 0.0, before
        self._mark_bytes = 0
        self._link(f"{path}.log")
        numbers = list_file_numbers(self._directory) if self._own_numbers is None else [*self._own_numbers, number]
        retained = _trim(self._directory, numbers, self._retained_bytes - self._max_file_bytes)
        if self._own_numbers is not None:
            self._own_numbers = retained

    def _claim_number(self) -> tuple[int, int]:
        """Create the next times file that no other instance has taken, and return its number and descriptor."""
        number = max(list_file_numbers(self._directory), default=0)
        while True:
            number += 1
            with suppress(FileExistsError):
                return number, os.open(os.path.join(self._directory, f"{number:06}.times"), CREATE_FLAGS, PRIVATE_FILE)

    def _link(self, path: str) -> None:
        """Point `log` at the newest file, and `log.1` at the previous one."""
        newest = os.path.join(self._instance, "log")
        with suppress(OSError):
            os.link(path, f"{newest}.new")
            with suppress(FileNotFoundError):
                os.replace(newest, f"{newest}.1")
            os.replace(f"{newest}.new", newest)

    def _write_time_mark(self) -> None:
        now, has_space = time.time(), self._mark_bytes < FREE_MARK_BYTES + self._size // 2
        if abs(now - self._last_mark_at) >= (
            PRECISE_MARK_INTERVAL_SECONDS if has_space else TIME_MARK_INTERVAL_SECONDS
        ):
            self._last_mark_at = now
            self._mark_bytes += os.write(self._times, f"{self._size} {now:.3f}\n".encode())


def _lost_line(count: int, since: float, until: float, problem: str) -> bytes:
    begin, end = (time.strftime("%H:%M:%SZ", time.gmtime(at)) for at in (since, until))
    return f"\n[rmctl: {count} bytes of output were lost from {begin} to {end}: {problem}]\n".encode()


def list_file_numbers(directory: str | os.PathLike[str]) -> list[int]:
    """Return the numbers of the files in a job's log directory, in ascending order."""
    try:
        names = os.listdir(directory)
    except FileNotFoundError:
        return []
    return sorted(int(name[:-4]) for name in names if name.endswith(".log") and name[:-4].isdecimal())


def remove(directory: str | os.PathLike[str], number: int) -> None:
    """Remove a log file and its time marks."""
    for name in (f"{number:06}.log", f"{number:06}.times"):
        with suppress(FileNotFoundError):
            os.unlink(os.path.join(directory, name))


def _trim(directory: str, numbers: list[int], keep: int) -> list[int]:
    """Remove the oldest of these files until the rest total at most `keep` bytes, and return the rest.

    The newest file is never removed.
    """
    sizes = {}
    for number in numbers:
        with suppress(FileNotFoundError):  # the agent has removed it to free disk space
            sizes[number] = os.stat(os.path.join(directory, f"{number:06}.log")).st_size
    for number in list(sizes)[:-1]:
        if sum(sizes.values()) <= keep:
            break
        remove(directory, number)
        del sizes[number]
    return list(sizes)


class Tail(NamedTuple):
    """The tail of an instance's output. `truncated` is True if earlier output was omitted."""

    data: bytes
    truncated: bool


def change_marker(directory: str | os.PathLike[str]) -> tuple[int, int, int]:
    """Return a value that changes whenever output is written. Cheap enough to call every second."""
    try:
        stat = os.stat(os.path.join(directory, "log"))
    except FileNotFoundError:
        return (0, 0, 0)
    return (stat.st_ino, stat.st_size, stat.st_mtime_ns)


def read_tail(directory: str | os.PathLike[str], more_bytes: int = 0) -> Tail:
    """Return the last TAIL_BYTES of output, preceded by up to `more_bytes` extra bytes for the caller to trim.

    If the log is rotated concurrently, the older part is missing until the next call.
    """
    size = TAIL_BYTES + more_bytes
    newest, more = _read_last_bytes(os.path.join(directory, "log"), size)
    if len(newest) >= size:
        return Tail(newest, more or os.path.exists(os.path.join(directory, "log.1")))
    older, earlier = _read_last_bytes(os.path.join(directory, "log.1"), size - len(newest))
    return Tail(older + newest, bool(older) or earlier)


def _read_last_bytes(path: str, count: int) -> tuple[bytes, bool]:
    try:
        with open(path, "rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(0, size - count))
            return file.read(count), size > count
    except FileNotFoundError:
        return b"", False
