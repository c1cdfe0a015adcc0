"""Builds suggested commands, so that they are safe to paste into a shell and act on the right project."""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from itertools import pairwise
from typing import NamedTuple

from rmctl.resources.names import Ref, to_display_name

SELECT_PROJECT = "select a project with -p"
"""Starts a hint that the client drops if the user has named a project, which the server cannot always tell."""


class Name(NamedTuple):
    """A reference that a command takes without its kind, as in `rmctl logs shop/primary/web`."""

    ref: Ref

    def __str__(self) -> str:
        return to_display_name(self.ref.kind, self.ref.name)


def command(verb: str, *arguments: str | Ref | Name, project: str = "") -> str:
    """Return an rmctl command line, such as `rmctl -n lab restart bundle/f --failed`.

    The project is that of the references. `project` is for a command without one, such as `rmctl get jobs`.
    """
    refs = [word.ref if isinstance(word, Name) else word for word in arguments if not isinstance(word, str)]
    project = next((ref.project for ref in refs if ref.project), project)
    scope = () if project in ("", "default") else ("-n", project)
    return command_line(scope, verb, arguments)


def command_line(global_flags: Iterable[str], verb: str, arguments: Iterable[object]) -> str:
    """Quote each argument as one word of a POSIX shell, and omit the empty ones.

    Only `verb` may hold several words, as in `node join NAME --pool`, so it must not contain a user's text.
    """
    words = ("rmctl", *global_flags, *verb.split(), *map(str, arguments))
    return shlex.join(word for word in words if word)


def quoted(verb: str, *arguments: str | Ref | Name, project: str = "") -> str:
    """Return `command` in backticks, for use within a sentence."""
    return f"`{command(verb, *arguments, project=project)}`"


def names_any(line: str, refs: Iterable[Ref]) -> bool:
    """Return True if a line from `command` has one of the resources as an argument, or as in `--pool NAME`."""
    words = shlex.split(line)
    return any(str(ref) in words or (f"--{ref.kind}", ref.name) in pairwise(words) for ref in refs)


def set_secret(project: str, secret: str, key: str | None) -> str:
    """Without a key, the command sets the whole secret."""
    arguments = ("--from-env-file", "FILE") if key is None else (key,)
    return command("secret set", secret, *arguments, project=project)
