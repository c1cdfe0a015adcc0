"""Formats users' values for error messages, without loading the models, which agents do not need."""

from __future__ import annotations

import re

LONG_WORD = re.compile(r"(?<!\S)\S{400,}")
ESCAPE_SEQUENCE = re.compile(r"\x1b(?:\[[0-9;:<=>?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)|[@-Z\\^_])")
CONTROL_CHARACTER = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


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


def without_terminal_codes(text: str) -> str:
    """Remove escape sequences, and all control characters except tabs and newlines."""
    return CONTROL_CHARACTER.sub("", ESCAPE_SEQUENCE.sub("", text))


def inline_output(output: str) -> str:
    """Return a program's output as one printable line, for use within a message."""
    visible = "".join(character if character.isprintable() else " " for character in output)
    return " ".join(visible.replace("`", "'").split())  # in messages, backticks mark a suggested command


def elided(text: str, limit: int) -> str:
    """Cut the middle out of a message that is longer than `limit`, and out of every very long word in it.

    A message starts with the field and ends with the rule, so the value is what goes.
    """
    if len(text) > limit:
        text = f"{text[: limit // 4]}…{text[-(limit // 4) :]}"
    return LONG_WORD.sub(lambda word: f"{word[0][:80]}…{word[0][-20:]}", text)
