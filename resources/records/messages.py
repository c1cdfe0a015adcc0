"""Messages of conditions, events and effects as people read them: exceptions can have many lines, and long ones."""

from __future__ import annotations

import re
from collections.abc import Sequence

LINE_BREAKS = re.compile(r"(?<!\s)[^\S\r\n]*+[\r\n]\s*+")
"""A run of whitespace with a line break in it. The lookbehind keeps a long run without one from being rescanned."""
MOST_CHARACTERS = 500


def on_one_line(message: str) -> str:
    """With a space for each line break."""
    return LINE_BREAKS.sub(" ", message.strip())


def shortened(message: str) -> str:
    """On one line, with at most MOST_CHARACTERS. `rmctl get` and `rmctl events` print the whole text with `-o json`."""
    line = on_one_line(message)
    return line if len(line) <= MOST_CHARACTERS else f"{line[:MOST_CHARACTERS]}…"


def abridged(names: Sequence[str], limit: int) -> str:
    """`a, b and 3 more`, with at most `limit` names."""
    more = f" and {len(names) - limit} more" if len(names) > limit else ""
    return ", ".join(names[:limit]) + more


NOT_READY = "it is not ready there yet"
"""The reason of a move that is done although the job does not serve."""


def scoped(text: str, project: str) -> str:
    """A text whose commands name the project, unless it is the default one."""
    return text if project in ("", "default") else re.sub(r"(^|`)rmctl ", rf"\1rmctl -n {project} ", text)


def ask_administrator(command: str) -> str:
    """The hint for a command that a token limited to projects may not run."""
    return f"ask a fleet administrator to run {command}"
