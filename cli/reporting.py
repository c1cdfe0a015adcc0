"""Prints an error: its lines and a hint on stderr, and a Status object on stdout with `-o json`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from rmctl.cli.errors import CliError
from rmctl.cli.output.formats import emit_json
from rmctl.cli.output.terminal import say
from rmctl.resources.names import wire_of

MAX_LINES = 20


def report(error: CliError, words: Sequence[str]) -> None:
    """`words` are the command line, which may contain `-o json`."""
    restore_keys(error, (key for word in words for key in (word, word.partition("/")[2])))
    if wants_json(words):
        emit_json(error.document())
    lines = list(error.lines())
    for line in lines[:MAX_LINES]:
        say(f"rmctl: error: {line}")
    if len(lines) > MAX_LINES:
        say(f"rmctl: error: and {len(lines) - MAX_LINES} more")
    if error.hint:
        say(f"hint: {error.hint}")


def restore_keys(error: CliError, keys: Iterable[str]) -> None:
    """The server knows a custom resource by a digest of its key. Put the keys back into its message."""
    for key in keys:
        if key and key.isprintable():
            error.message = error.message.replace(wire_of(key), key)


def wants_json(words: Sequence[str]) -> bool:
    """Whether the command line asks for JSON, in any spelling of `-o json`."""
    before = list(words[: words.index("--")] if "--" in words else words)
    for index, word in enumerate(before):
        if word in ("-ojson", "-o=json", "--output=json"):
            return True
        if word in ("-o", "--output") and before[index + 1 : index + 2] == ["json"]:
            return True
    return False
