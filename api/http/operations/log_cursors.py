"""Cursors in followed output, with which a client resumes on any server without losing or repeating a byte.

A client opts in with `cursorMark`. After each chunk, even within a line, it then receives the mark, a space, a cursor
and a newline. It accepts a chunk only with its cursor, and resumes with `cursor`. The last cursor is `end`, unless the
server is stopping.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Annotated, NamedTuple

from pydantic import Field, TypeAdapter, ValidationError

from rmctl.api.http.problems import bad_request
from rmctl.resources.records.agent_report import LogTail

HEADER = "Rmctl-Log-Cursors"
CHECKED_BYTES = 1024
Word = Annotated[str, Field(pattern=r"^[!-~]{0,256}$")]


class Cursor(NamedTuple):
    """A place in a job's output. Without an `instance`, it is before all output."""

    uid: Word
    instance: Word = ""
    node: Word = ""
    attempt: int = 0
    began: float = 0.0
    position: Annotated[str, Field(pattern=r"^([0-9]{1,18}:[0-9]{1,18}(:-?[0-9]{1,18})?)?$")] = ""
    """The agent's position in the instance's log."""
    is_line_open: bool = False
    stored: tuple[int, int] | None = None
    """Set if the output comes from the tail on the server: its size, and a checksum of its end."""


Part = bytes | Cursor
CURSOR = TypeAdapter(Cursor)


def parse(text: str) -> Cursor:
    """Raises a 400 problem."""
    try:
        return CURSOR.validate_json(text)
    except ValidationError:
        raise bad_request("cursor: expected a cursor from an earlier response") from None


async def encode(
    parts: AsyncGenerator[Part, None], mark: str, is_stopping: Callable[[], bool]
) -> AsyncGenerator[bytes, None]:
    """Write the cursors into the output, or omit them if there is no `mark`."""
    async with aclosing(parts):
        async for part in parts:
            if isinstance(part, bytes):
                yield part
            elif mark:
                yield f"{mark} {json.dumps(part, separators=(',', ':'))}\n".encode()
    if mark and not is_stopping():
        yield f"{mark} end\n".encode()


def after_tail(uid: str, tail: LogTail | None) -> Cursor:
    if tail is None:
        return Cursor(uid, stored=(0, 0))
    return Cursor(uid, tail.instance, stored=(len(tail.text), _checksum(tail.text, len(tail.text))))


def find_offset(stored: tuple[int, int], text: bytes) -> int | None:
    """Return where an earlier tail ends in the current one. A tail only loses its start, so that is not any later."""
    size, checksum = stored
    return next((end for end in range(min(size, len(text)), -1, -1) if _checksum(text, end) == checksum), None)


def _checksum(text: bytes, end: int) -> int:
    return zlib.crc32(text[max(0, end - CHECKED_BYTES) : end])
