"""Writes the output of a job to numbered files, which are never renamed, and reads the end of it.

All instances of a job on a node share one folder:

    000017.log     output, with secrets masked
    000017.times   the instance that wrote it, and the bytes of its output before this file, as JSON; then lines with
                   an offset and the time at which it was reached

The folder of an instance has links to its two newest files, `log` and `log.1`. Shims of version 0.1 wrote these two
files only. Uses only the standard library, as everything that the shim imports.
"""

from __future__ import annotations

import json
import os
import time
from contextlib import suppress
from typing import Any, NamedTuple

from rmctl.agent.shim.files import PRIVATE_FILE, PRIVATE_FOLDER
from rmctl.agent.shim.secrets import SecretFilter

FILE_BYTES = 8 * 1024 * 1024
FILES = 4
"""A job has at least so many files, however little output it keeps."""
LINE_RESERVE_DIVISOR = 8
"""A file ends with the first line that reaches its last eighth. Only a longer line is split, at the size limit."""
TAIL_BYTES = 64 * 1024
NEW = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND | os.O_CLOEXEC
TIMES_SECONDS = 1.0
"""How often the time of the output is noted."""
DELETED = "deleted"
"""Exists once the job was deleted; the agent removes such a folder after a while."""


class Writer:
    """Writes output. It never blocks the job: output that the disk has no room for is dropped, and a line says so.

    `order` has the folder, the bytes to keep there, the secrets, and the facts of the instance.
    """

    def __init__(self, instance: str, order: dict[str, Any]) -> None:
        self._instance = instance
        self._folder: str = order["folder"]
        self._keep: int = order["keep"]
        self._most: int = min(FILE_BYTES, self._keep // FILES)
        self._rotate_from: int = self._most - self._most // LINE_RESERVE_DIVISOR
        self._at_line_end = True
        self._facts: dict[str, Any] = order["facts"]
        self._secrets = SecretFilter(text.encode("utf-8", "surrogateescape") for text in order["secrets"])
        self._file = self._times = -1
        self._size = 0
        self._before = 0
        """The bytes of output before this file, with those that were lost."""
        self._noted = 0.0
        self._lost = 0
        self._lost_since = 0.0
        self._problem = ""

    def write(self, data: bytes) -> None:
        self._write(self._secrets.mask(data))

    def finish(self) -> None:
        """Write the rest once the job has ended."""
        self._write(self._secrets.flush())
        if self._lost:
            with suppress(OSError):
                self._begin_file()
                self._end_loss()

    def _write(self, data: bytes) -> None:
        written = 0
        try:
            while written < len(data):
                if self._file < 0 or self._is_full() or (self._lost and self._size):
                    self._begin_file()
                if self._lost:
                    self._end_loss()
                self._note_time()
                written += self._append(data[written : self._find_cut(data, written)])
        except OSError as error:
            self._problem = error.strerror or str(error)
        if written < len(data):
            self._lost_since = self._lost_since if self._lost else time.time()
            self._lost += len(data) - written

    def _is_full(self) -> bool:
        return self._size >= (self._rotate_from if self._at_line_end else self._most)

    def _find_cut(self, data: bytes, start: int) -> int:
        """The end of the part of `data[start:]` that belongs in the current file."""
        limit = start + max(self._most - self._size, 1)
        newline = data.find(b"\n", start + max(self._rotate_from - self._size - 1, 0), limit)
        return limit if newline < 0 else newline + 1

    def _end_loss(self) -> None:
        self._append(_lost_line(self._lost, self._lost_since, time.time(), self._problem))
        self._lost = 0

    def _append(self, data: bytes) -> int:
        written = os.write(self._file, data)
        self._size += written
        self._at_line_end = data.endswith(b"\n", 0, written)
        return written

    def _begin_file(self) -> None:
        """Begin the next file, and remove the oldest ones beyond the limit of the job.

        After a loss there is always a new one, so that readers find the gap between the files.
        """
        os.makedirs(self._folder, PRIVATE_FOLDER, exist_ok=True)
        with suppress(FileNotFoundError):
            os.unlink(os.path.join(self._folder, DELETED))
        number = max(numbers(self._folder), default=0) + 1
        path = os.path.join(self._folder, f"{number:06}")
        before = self._before + self._size + self._lost
        times = os.open(f"{path}.times", NEW, PRIVATE_FILE)
        try:
            os.write(times, json.dumps({**self._facts, "began": time.time(), "before": before}).encode() + b"\n")
            file = os.open(f"{path}.log", NEW, PRIVATE_FILE)
        except OSError:
            os.close(times)
            os.unlink(f"{path}.times")
            raise
        for handle in (self._file, self._times):
            if handle >= 0:
                os.close(handle)
        self._file, self._times, self._size, self._noted, self._before = file, times, 0, 0.0, before
        self._link(f"{path}.log")
        _trim(self._folder, self._keep - self._most)

    def _link(self, path: str) -> None:
        """Make `log` the newest file, and `log.1` the one before it."""
        newest = os.path.join(self._instance, "log")
        with suppress(OSError):
            os.link(path, f"{newest}.new")
            with suppress(FileNotFoundError):
                os.replace(newest, f"{newest}.1")
            os.replace(f"{newest}.new", newest)

    def _note_time(self) -> None:
        now = time.time()
        if abs(now - self._noted) >= TIMES_SECONDS:
            self._noted = now
            os.write(self._times, f"{self._size} {now:.3f}\n".encode())


def _lost_line(count: int, since: float, until: float, problem: str) -> bytes:
    begin, end = (time.strftime("%H:%M:%SZ", time.gmtime(at)) for at in (since, until))
    return f"\n[rmctl: {count} bytes of output were lost from {begin} to {end}: {problem}]\n".encode()


def numbers(folder: str | os.PathLike[str]) -> list[int]:
    """The numbers of the files in the folder of a job, in their order."""
    try:
        names = os.listdir(folder)
    except FileNotFoundError:
        return []
    return sorted(int(name[:-4]) for name in names if name.endswith(".log") and name[:-4].isdecimal())


def remove(folder: str | os.PathLike[str], number: int) -> None:
    """Remove one file of output."""
    for name in (f"{number:06}.log", f"{number:06}.times"):
        with suppress(FileNotFoundError):
            os.unlink(os.path.join(folder, name))


def _trim(folder: str, keep: int) -> None:
    """Remove the oldest files until the others have at most `keep` bytes. The newest one stays."""
    found = numbers(folder)
    sizes = {number: os.stat(os.path.join(folder, f"{number:06}.log")).st_size for number in found}
    for number in found[:-1]:
        if sum(sizes.values()) <= keep:
            return
        remove(folder, number)
        del sizes[number]


class Tail(NamedTuple):
    """The end of an instance's output. `truncated` means that there was more before it."""

    data: bytes
    truncated: bool


def mark(folder: str | os.PathLike[str]) -> tuple[int, int, int]:
    """Changes whenever output was written. It is cheap enough to call every second."""
    try:
        found = os.stat(os.path.join(folder, "log"))
    except FileNotFoundError:
        return (0, 0, 0)
    return (found.st_ino, found.st_size, found.st_mtime_ns)


def read_tail(folder: str | os.PathLike[str], more_bytes: int = 0) -> Tail:
    """The last TAIL_BYTES of the output, and `more_bytes` before them for the caller to cut off.

    If a new file begins meanwhile, the older part is missing until the next call.
    """
    size = TAIL_BYTES + more_bytes
    newest, more = _last(os.path.join(folder, "log"), size)
    if len(newest) >= size:
        return Tail(newest, more or os.path.exists(os.path.join(folder, "log.1")))
    older, earlier = _last(os.path.join(folder, "log.1"), size - len(newest))
    return Tail(older + newest, bool(older) or earlier)


def _last(path: str, count: int) -> tuple[bytes, bool]:
    try:
        with open(path, "rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(0, size - count))
            return file.read(count), size > count
    except FileNotFoundError:
        return b"", False
