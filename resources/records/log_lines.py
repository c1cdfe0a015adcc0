"""Splits a response of the log route into lines with times."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from io import BytesIO
from typing import NamedTuple

STAMP = re.compile(rb"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(\.\d{3})?Z ")
SERVER_NOTICE = b"[rmctl: "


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
