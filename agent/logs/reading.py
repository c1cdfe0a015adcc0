"""Locates the job logs stored on a node and reads them in chunks."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from rmctl.agent.logs.masking import needles
from rmctl.agent.logs.time_marks import TimeMark, read_marks, stamp_lines
from rmctl.agent.shim.files import PRIVATE_FILE
from rmctl.agent.shim.output import DELETED, TIME_MARK_INTERVAL_SECONDS, list_file_numbers
from rmctl.agent.start_request import StartRequest
from rmctl.resources.canonical_json import Document

MAX_CHUNK_BYTES = 1024 * 1024
"""The maximum amount of output in one response."""
BLOCK_BYTES = 64 * 1024
STAMP_BYTES = len("2026-01-31T10:00:00.000Z ")
UNKNOWN = -1

Span = tuple[int, int | None]
"""A range of byte offsets into an instance's output. If it has no end, it includes all output written so far."""


@dataclass(frozen=True)
class LogFile:
    """A numbered log file and the instance that wrote it. Times are in Unix seconds."""

    directory: Path
    number: int
    uid: str
    instance: str
    attempt: int
    began: float
    changed: float
    bytes: int
    before: int = 0
    """The number of bytes that the instance wrote before this file."""
    is_precise: bool = False
    """False if an older shim wrote the file, with one time mark per second."""

    @property
    def path(self) -> Path:
        return self.directory / f"{self.number:06}.log"

    @property
    def times(self) -> Path:
        return self.path.with_suffix(".times")


@dataclass(frozen=True)
class InstanceLog:
    """A summary of one instance's output across all of its log files."""

    instance: str
    attempt: int
    began: float
    changed: float
    bytes: int


@dataclass(frozen=True)
class LogChunk:
    """A chunk of output. `position` is where the next chunk starts, and `at_end` is True if there is no more yet.

    `removed` is the number of requested bytes before this chunk that are no longer stored. After such a gap, `data`
    starts at the beginning of a line.
    """

    data: bytes
    position: str
    at_end: bool
    removed: int = 0


def output_config(root: Path, request: StartRequest, secrets: Mapping[str, str]) -> Document:
    """Return the configuration that the shim needs to write an instance's output."""
    return {
        "folder": str(root / request.directory_name),
        "keep": request.log_mib * 1024 * 1024,
        "facts": {"uid": request.job_uid, "instance": request.instance, "attempt": request.attempt},
        "secrets": [needle.decode("utf-8", "surrogateescape") for needle in needles(secrets.values())],
    }


def mark_deleted(directory: Path) -> None:
    """Mark a deleted job's logs for later removal. A new job with the same name clears the mark when it writes."""
    with suppress(OSError):
        if directory.is_dir():
            (directory / DELETED).touch(PRIVATE_FILE)


def list_files(directory: Path) -> list[LogFile]:
    """Return a job's log files, oldest first, skipping any that are removed concurrently."""
    files: list[LogFile] = []
    for number in list_file_numbers(directory):
        path = directory / f"{number:06}.log"
        with suppress(OSError, ValueError, KeyError), path.with_suffix(".times").open("rb") as times:
            header, stat = json.loads(times.readline()), path.stat()
            written = (header["uid"], header["instance"], header["attempt"], header["began"])
            before = header.get("before", 0)  # older shims do not write this field
            is_precise = header.get("precise", False)
            files.append(LogFile(directory, number, *written, stat.st_mtime, stat.st_size, before, is_precise))
    return files


def by_instance(files: list[LogFile]) -> Iterator[InstanceLog]:
    """Yield a summary for each instance that wrote these files, oldest first."""
    groups: dict[str, list[LogFile]] = {}
    for file in files:
        groups.setdefault(file.instance, []).append(file)
    for instance, instance_files in groups.items():
        yield InstanceLog(
            instance,
            instance_files[0].attempt,
            instance_files[0].began,
            instance_files[-1].changed,
            sum(file.bytes for file in instance_files),
        )


def read(
    files: list[LogFile],
    *,
    position: str = "",
    since: float = 0.0,
    last_lines: int | None = None,
    last_bytes: int | None = None,
    timestamps: bool = False,
    span: Span | None = None,
) -> LogChunk:
    """Read a chunk, starting at `position` if given.

    Without a position, use `last_lines`, `last_bytes` or `since`, in that order of precedence, or read from the start.
    `files` must belong to a single instance. Raises ValueError if `position` is malformed.
    With a `span`, the rest of the output is ignored.
    """
    first, last = span or (0, None)
    if span is not None:
        files = _clip(files, first, last)
    if not files:
        return LogChunk(b"", position, at_end=True, removed=0 if position or last is None else last - first)
    if position:
        number, offset, *rest = map(int, position.split(":"))
        reached = rest[0] if rest else UNKNOWN
    else:
        earliest = files[0].number, max(0, first - files[0].before)
        number, offset = max(earliest, _find_start(files, since, last_lines, last_bytes))
        reached = first if (number, offset) == earliest and since <= files[0].began else UNKNOWN
    parts: list[bytes] = []
    limit = MAX_CHUNK_BYTES // (1 + STAMP_BYTES) if timestamps else MAX_CHUNK_BYTES  # each byte may be a line
    remaining, removed = limit, 0
    for file in files:
        if file.number < number:
            continue
        begin = offset if file.number == number else 0
        gap = 0 if reached == UNKNOWN else max(0, file.before + begin - reached)
        if gap and remaining < limit:
            return LogChunk(b"".join(parts), f"{number}:{offset}:{reached}", at_end=False, removed=removed)
        data = _read(file, begin, remaining if span is None else max(0, min(remaining, file.bytes - begin)))
        skipped = data.find(b"\n") + 1 if gap else 0
        removed += gap + skipped
        number, offset = file.number, begin + len(data)
        reached = file.before + offset
        parts.append(_stamp_lines(files, file, begin + skipped, data[skipped:]) if timestamps else data[skipped:])
        remaining -= len(data)
        if not remaining:
            break
    return LogChunk(b"".join(parts), f"{number}:{offset}:{reached}", at_end=bool(remaining), removed=removed)


def read_lines(files: list[LogFile], *, position: str, since: float) -> LogChunk:
    """Like `read`, but leave an unfinished last line for the next chunk."""
    chunk = read(files, position=position, since=since)
    unfinished = len(chunk.data) - chunk.data.rfind(b"\n") - 1
    if not 0 < unfinished < MAX_CHUNK_BYTES:
        return chunk
    number, offset, reached = map(int, chunk.position.split(":"))
    rewound = min(unfinished, offset)
    return replace(chunk, data=chunk.data[:-unfinished], position=f"{number}:{offset - rewound}:{reached - rewound}")


def find_last_lines_with(files: list[LogFile], text: bytes, count: int) -> str:
    """Return the position of the earliest of the last `count` lines that contain the text, or "" if there are fewer."""
    for file in reversed(files):
        data = _read(file, 0, file.bytes)
        start = data.rfind(b"\n") + 1
        while count and (found := data.rfind(text, 0, start)) >= 0:
            start, count = data.rfind(b"\n", 0, found) + 1, count - 1
        if not count:
            return f"{file.number}:{start}"
    return ""


def _clip(files: list[LogFile], first: int, last: int | None) -> list[LogFile]:
    """Return the files that overlap a span, as if the output ended with it."""
    clipped = (file if last is None else replace(file, bytes=min(file.bytes, last - file.before)) for file in files)
    return [file for file in clipped if file.bytes > max(0, first - file.before)]


def _stamp_lines(files: list[LogFile], file: LogFile, offset: int, data: bytes) -> bytes:
    if not data:
        return data
    begins = _begins_line(files, file, offset)
    return stamp_lines(data, TimeMark(offset, file.began), file.times, begins_line=begins, is_precise=file.is_precise)


def _begins_line(files: list[LogFile], file: LogFile, offset: int) -> bool:
    if offset:
        return _read(file, offset - 1, 1) == b"\n"
    earlier = [other for other in files if other.number < file.number and other.bytes]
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
    """Return the file number and offset of the output at time `since`, or up to a second earlier."""
    newest = files[-1]
    for file in files:
        if file.changed >= since:
            return file.number, _offset_at(file, since)
    return newest.number, newest.bytes


def _offset_at(file: LogFile, since: float) -> int:
    """Return the offset of the first time mark whose output may have been written at or after `since`.

    All output between two marks was written within one second of the earlier mark.
    """
    earliest = since - TIME_MARK_INTERVAL_SECONDS
    marks = read_marks(file.times, lambda mark: mark.at > earliest)
    return next((offset for offset, at in marks if at > earliest), file.bytes)


def _find_bytes(files: list[LogFile], count: int) -> tuple[int, int]:
    for file in reversed(files):
        if file.bytes >= count:
            return file.number, file.bytes - count
        count -= file.bytes
    return files[0].number, 0


def _find_lines(files: list[LogFile], lines: int) -> tuple[int, int]:
    """Return the file number and offset where the last `lines` lines start. An unterminated last line counts."""
    remaining, at_end = lines, True
    for file in reversed(files):
        end = file.bytes
        while end > 0:
            begin = max(0, end - BLOCK_BYTES)
            block = _read(file, begin, end - begin)
            if at_end and block:
                remaining, at_end = remaining + block.endswith(b"\n"), False
            newlines = block.count(b"\n")
            if newlines >= remaining:
                at = len(block)
                for _ in range(remaining):
                    at = block.rindex(b"\n", 0, at)
                return file.number, begin + at + 1
            remaining -= newlines
            end = begin
    return files[0].number, 0
