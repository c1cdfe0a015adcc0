"""Formats users' values for error messages, without loading the models, which agents do not need."""

from __future__ import annotations

import re

LONG_WORD = re.compile(r"(?<!\S)\S{400,}")


def describe_type(value: object) -> str:
    """Describe a value for an error message: its JSON type, or the value itself if it is a number."""
    match value:
        case None:
            return "null"
        case bool():
            return "a boolean"
        case int() | float():
            return repr(value)
        case str():
            return "a string"
        case list() | tuple():
            return "a list"
        case dict():
            return "an object"
        case _:
            return type(value).__name__


def quoted(value: object) -> str:
    """Format a value for an error message: strings are quoted, numbers shown as is, and others named by type."""
    return f'"{printable(value)}"' if isinstance(value, str) else describe_type(value)


def printable(text: str, limit: int = 80) -> str:
    """Return the text on one line, with control characters escaped, truncated to `limit` characters."""
    escaped = text[:limit]
    if not escaped.isprintable():
        escaped = "".join(c if c.isprintable() else c.encode("unicode_escape", "replace").decode() for c in escaped)
    return escaped + ("…" if len(text) > limit else "")


def elided(text: str, limit: int) -> str:
    """Cut the middle out of a message that is longer than `limit`, and out of every very long word in it.

    A message starts with the field and ends with the rule, so the value is what goes.
    """
    if len(text) > limit:
        text = f"{text[: limit // 4]}…{text[-(limit // 4) :]}"
    return LONG_WORD.sub(lambda word: f"{word[0][:80]}…{word[0][-20:]}", text)
