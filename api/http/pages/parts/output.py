"""The output of jobs as text for a browser: without escape sequences, and with the matches of a search marked."""

from __future__ import annotations

import codecs
import re
from typing import NamedTuple

from markupsafe import Markup, escape

from rmctl.api.http.pages.render import visible

ESCAPES = re.compile(r"\x1b(?:\[[0-9;:<=>?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)|[@-Z\\^_])")
LONGEST_ESCAPE = 200
"""An escape sequence that is longer is shown as text."""


class Found(NamedTuple):
    """The lines to show, and how many of them contain what was searched for."""

    text: Markup
    matches: int


class Cleaner:
    """Cleans output that arrives in parts, which may end within a character or an escape sequence."""

    def __init__(self) -> None:
        self._decoder = codecs.getincrementaldecoder("utf-8")("backslashreplace")
        self._rest = ""

    def clean(self, data: bytes, *, last: bool = False) -> str:
        text = self._rest + self._decoder.decode(data, last)
        self._rest = "" if last else _unfinished(text)
        return _clean(text[: len(text) - len(self._rest)])


def _unfinished(text: str) -> str:
    """The end of a text that may be the beginning of an escape sequence or of a line break."""
    start = text.rfind("\x1b", max(0, len(text) - LONGEST_ESCAPE))
    if start >= 0 and ESCAPES.match(text, start) is None:
        return text[start:]
    return "\r" if text.endswith("\r") else ""


def _clean(text: str) -> str:
    plain = ESCAPES.sub("", text).replace("\r\n", "\n").replace("\r", "\n")
    return str(visible(plain))


def mark(text: str, query: str, *, only: bool) -> Found:
    """`only` leaves out the lines without a match."""
    if not query:
        return Found(escape(text), 0)
    pattern, shown, matches = re.compile(re.escape(query), re.IGNORECASE), [], 0
    for line in text.splitlines():
        parts, end = [], 0
        for found in pattern.finditer(line):
            parts += [escape(line[end : found.start()]), Markup("<mark>{}</mark>").format(found[0])]
            end = found.end()
        matches += bool(parts)
        if parts or not only:
            shown.append(Markup("").join([*parts, escape(line[end:])]))
    return Found(Markup("\n").join(shown), matches)
