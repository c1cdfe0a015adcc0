"""The output that a node keeps of its jobs: where it goes, and how it is read, part by part."""

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from io import BytesIO
from itertools import groupby
from operator import itemgetter
from pathlib import Path

from rmctl.agent.jobs.masking import needles
from rmctl.agent.order import Order
from rmctl.agent.shim.files import PRIVATE_FILE
from rmctl.agent.shim.output import DELETED, TIMES_SECONDS, numbers
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339

PART_BYTES = 1024 * 1024
"""At most so much output goes into one answer."""
BLOCK_BYTES = 64 * 1024
STAMP_BYTES = len("2026-01-31T10:00:00Z ")
UNKNOWN = -1


@dataclass(frozen=True)
class LogFile:
    """One numbered file, with the instance that wrote it. Times in unix seconds."""

    folder: Path
    number: int
    uid: str
    instance: str
    attempt: int
    began: float
    changed: float
    bytes: int
    before: int = 0
    """The bytes of the instance's output before this file."""

    @property
    def path(self) -> Path:
        return self.folder / f"{self.number:06}.log"

    @property
    def times(self) -> Path:
        return self.path.with_suffix(".times")


@dataclass(frozen=True)
class LogOf:
    """The output of one instance, in all of its files."""

    instance: str
    attempt: int
    began: float
    changed: float
    bytes: int


@dataclass(frozen=True)
class Part:
    """Some output. `position` is where the next part begins; with `at_end` there is none yet.

    `removed` bytes right before it were asked for, but are not kept any more. It then begins with a whole line.
    """

    data: bytes
    position: str
    at_end: bool
    removed: int = 0


def order_of_output(root: Path, order: Order, secrets: Mapping[str, str]) -> Document:
    """The facts that the shim needs to write the output of an instance."""
    return {
        "folder": str(root / order.folder_name),
        "keep": order.log_mib * 1024 * 1024,
        "facts": {"uid": order.job_uid, "instance": order.instance, "attempt": order.attempt},
        "secrets": [needle.decode("utf-8", "surrogateescape") for needle in needles(secrets.values())],
    }


def mark_deleted(folder: Path) -> None:
    """Let the output of a deleted job be removed after a while, unless a new job of its name writes to it."""
    with suppress(OSError):
        if folder.is_dir():
            (folder / DELETED).touch(PRIVATE_FILE)


def list_files(folder: Path) -> list[LogFile]:
    """The files of a job, oldest first. One that is removed meanwhile is left out."""
    found: list[LogFile] = []
    for number in numbers(folder):
        path = folder / f"{number:06}.log"
        with suppress(OSError, ValueError, KeyError), path.with_suffix(".times").open("rb") as times:
            facts, state = json.loads(times.readline()), path.stat()
            written = (facts["uid"], facts["instance"], facts["attempt"], facts["began"])
            before = facts.get("before", 0)  # a shim of an earlier version does not write it
            found.append(LogFile(folder, number, *written, state.st_mtime, state.st_size, before))
    return found


def by_instance(files: list[LogFile]) -> Iterator[LogOf]:
    """The instances that wrote these files, oldest first."""
    for instance, group in groupby(files, key=lambda file: file.instance):
        own = list(group)
        yield LogOf(instance, own[0].attempt, own[0].began, own[-1].changed, sum(file.bytes for file in own))


def read(
    files: list[LogFile],
    *,
    position: str = "",
    since: float = 0.0,
    last_lines: int | None = None,
    last_bytes: int | None = None,
    timestamps: bool = False,
) -> Part:
    """Output from `position` on, or else that since a time, the last lines or bytes, or all.

    `files` are those of one instance. Raises ValueError for a position that is not one.
    """
    if not files:
        return Part(b"", position, at_end=True)
    if position:
        number, offset, *rest = map(int, position.split(":"))
        reached = rest[0] if rest else UNKNOWN
    else:
        number, offset = _find_start(files, since, last_lines, last_bytes)
        is_first = (number, offset) == (files[0].number, 0) and since <= files[0].began
        reached = 0 if is_first else UNKNOWN
    parts: list[bytes] = []
    most = PART_BYTES // (1 + STAMP_BYTES) if timestamps else PART_BYTES  # each byte may be a line
    left, removed = most, 0
    for file in files:
        if file.number < number:
            continue
        begin = offset if file.number == number else 0
        gap = 0 if reached == UNKNOWN else max(0, file.before + begin - reached)
        if gap and left < most:
            return Part(b"".join(parts), f"{number}:{offset}:{reached}", at_end=False, removed=removed)
        data = _read(file, begin, left)
        cut = data.find(b"\n") + 1 if gap else 0
        removed += gap + cut
        number, offset = file.number, begin + len(data)
        reached = file.before + offset
        parts.append(_stamp_lines(files, file, begin + cut, data[cut:]) if timestamps else data[cut:])
        left -= len(data)
        if not left:
            break
    return Part(b"".join(parts), f"{number}:{offset}:{reached}", at_end=bool(left), removed=removed)


def _stamp_lines(files: list[LogFile], file: LogFile, offset: int, data: bytes) -> bytes:
    """`data` from this offset of a file, with a time before each line that begins in it; up to a second early."""
    if not data:
        return data
    marks, parts = [(0, file.began), *_times(file)], []
    begins = _begins_line(files, file, offset)
    for line in BytesIO(data):
        if begins:
            _, at = marks[bisect_right(marks, offset, key=itemgetter(0)) - 1]
            parts.append(f"{rfc3339(float(int(at)))} ".encode())
        parts.append(line)
        offset, begins = offset + len(line), True
    return b"".join(parts)


def _begins_line(files: list[LogFile], file: LogFile, offset: int) -> bool:
    if offset:
        return _read(file, offset - 1, 1) == b"\n"
    earlier = [one for one in files if one.number < file.number and one.bytes]
    return not earlier or _begins_line(files, earlier[-1], earlier[-1].bytes)


def _find_start(files: list[LogFile], since: float, last_lines: int | None, last_bytes: int | None) -> tuple[int, int]:
    if last_lines is not None:
        return _find_lines(files, last_lines)
    return _find_time(files, since) if last_bytes is None else _find_bytes(files, last_bytes)


def _read(file: LogFile, offset: int, size: int) -> bytes:
    with suppress(FileNotFoundError), file.path.open("rb") as opened:
        opened.seek(offset)
        return opened.read(size)
    return b""


def _find_time(files: list[LogFile], since: float) -> tuple[int, int]:
    """The place that was reached at this time, up to a second earlier."""
    newest = files[-1]
    for file in files:
        if file.changed >= since:
            return file.number, _offset_at(file, since)
    return newest.number, newest.bytes


def _offset_at(file: LogFile, since: float) -> int:
    """The output between two notes was written within a second after the first, however late the second one is."""
    return next((offset for offset, at in _times(file) if at > since - TIMES_SECONDS), file.bytes)


def _times(file: LogFile) -> Iterator[tuple[int, float]]:
    with suppress(FileNotFoundError), file.times.open("rb") as opened:
        opened.readline()
        for line in opened:
            offset, _, at = line.partition(b" ")
            if not line.endswith(b"\n"):
                return  # it is being written
            yield int(offset), float(at)


def _find_bytes(files: list[LogFile], count: int) -> tuple[int, int]:
    for file in reversed(files):
        if file.bytes >= count:
            return file.number, file.bytes - count
        count -= file.bytes
    return files[0].number, 0


def _find_lines(files: list[LogFile], lines: int) -> tuple[int, int]:
    """The place so many lines before the end. An unfinished last line counts as one."""
    left, at_end = lines, True
    for file in reversed(files):
        end = file.bytes
        while end > 0:
            begin = max(0, end - BLOCK_BYTES)
            block = _read(file, begin, end - begin)
            if at_end and block:
                left, at_end = left + block.endswith(b"\n"), False
            found = block.count(b"\n")
            if found >= left:
                at = len(block)
                for _ in range(left):
                    at = block.rindex(b"\n", 0, at)
                return file.number, begin + at + 1
            left -= found
            end = begin
    return files[0].number, 0
