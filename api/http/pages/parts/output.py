"""Prepares job output for the browser: strips escape sequences and highlights search matches."""

from __future__ import annotations

import codecs
import re
from typing import NamedTuple

from markupsafe import Markup, escape

from rmctl.api.http.pages.render import escape_invisible
from rmctl.resources.quoting import ESCAPE_SEQUENCE

MAX_ESCAPE_LENGTH = 200
"""Longer escape sequences are displayed as text."""


class Highlighted(NamedTuple):
    """The highlighted text, and the number of lines that match the search."""

    text: Markup
    matches: int


class OutputCleaner:
    """Cleans streamed output, whose chunks may end in the middle of a character or an escape sequence."""

    def __init__(self) -> None:
        self._decoder = codecs.getincrementaldecoder("utf-8")("backslashreplace")
        self._pending = ""

    def clean(self, data: bytes, *, last: bool = False) -> str:
        text = self._pending + self._decoder.decode(data, last)
        self._pending = "" if last else _incomplete_suffix(text)
        return _clean(text[: len(text) - len(self._pending)])


def _incomplete_suffix(text: str) -> str:
    """Return the trailing text that could be the start of an escape sequence or a CRLF."""
    start = text.rfind("\x1b", max(0, len(text) - MAX_ESCAPE_LENGTH))
    if start >= 0 and ESCAPE_SEQUENCE.match(text, start) is None:
        return text[start:]
    return "\r" if text.endswith("\r") else ""


def _clean(text: str) -> str:
    plain = ESCAPE_SEQUENCE.sub("", text).replace("\r\n", "\n").replace("\r", "\n")
    return str(escape_invisible(plain))


def highlight(text: str, query: str, *, only: bool) -> Highlighted:
    """Highlight the matches for `query`. If `only` is true, omit the lines that do not match."""
    if not query:
        return Highlighted(escape(text), 0)
    pattern, lines, matches = re.compile(re.escape(query), re.IGNORECASE), [], 0
    for line in text.splitlines():
        parts, end = [], 0
        for match in pattern.finditer(line):
            parts += [escape(line[end : match.start()]), Markup("<mark>{}</mark>").format(match[0])]
            end = match.end()
        matches += bool(parts)
        if parts or not only:
            lines.append(Markup("").join([*parts, escape(line[end:])]))
    return Highlighted(Markup("\n").join(lines), matches)
