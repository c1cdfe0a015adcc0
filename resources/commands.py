"""Builds suggested commands from references, so that they act on the right project when pasted."""

from __future__ import annotations

from typing import NamedTuple

from rmctl.resources.names import Ref, to_display_name


class Name(NamedTuple):
    """A reference that a command takes without its kind, as in `rmctl logs shop/primary/web`."""

    ref: Ref

    def __str__(self) -> str:
        return to_display_name(self.ref.kind, self.ref.name)


def command(*words: str | Ref | Name, project: str = "") -> str:
    """Return an rmctl command line, such as `rmctl -n lab restart bundle/f --failed`.

    The project is that of the references. `project` is for a command without one, such as `rmctl get jobs`.
    """
    refs = [word.ref if isinstance(word, Name) else word for word in words if not isinstance(word, str)]
    project = next((ref.project for ref in refs if ref.project), project)
    scope = () if project in ("", "default") else ("-n", project)
    return " ".join(filter(None, map(str, ("rmctl", *scope, *words))))


def quoted(*words: str | Ref | Name, project: str = "") -> str:
    """Return `command` in backticks, for use within a sentence."""
    return f"`{command(*words, project=project)}`"


def set_secret(project: str, secret: str, key: str) -> str:
    return command("secret set", secret, key, project=project)
