"""`rmctl plan KIND/NAME --set FIELD=TEXT`: plans a stored resource with some of its fields replaced."""

from __future__ import annotations

import re
from collections.abc import Sequence

import typer

from rmctl.cli.client.fetching import fetch
from rmctl.cli.client.kinds import KINDS
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import named_targets
from rmctl.cli.errors import UsageError
from rmctl.cli.views.editable import editable
from rmctl.cli.views.wire import Document
from rmctl.resources.canonical_json import without


def reject_files(words: list[str] | None) -> list[str] | None:
    """A file without -f gets the same hint as with the other commands that read manifests."""
    for word in words or ():
        if not re.fullmatch(r"\w[\w-]*/.+", word) or word.endswith((".yaml", ".yml", ".json")):
            raise typer.BadParameter(f"unexpected extra argument ({word})")
    return words


def build_override(session: Session, word: str, assignments: Sequence[str]) -> Document:
    """Return a document with only the assigned fields. Values stay text, so that the tag `1.10` is no number."""
    spec = {}
    for assignment in assignments:
        name, equals, text = assignment.partition("=")
        if not name or not equals:
            raise UsageError(f'--set: expected FIELD=TEXT, such as ref=main, got "{assignment}"')
        spec[name.removeprefix("spec.")] = text
    (target,) = named_targets([word], session.kind)
    if target.kind in KINDS:  # a directory such as deploy/prod reads as a job
        raise UsageError(f'"{word}" is not a custom resource', hint="files and directories follow -f")
    stored = editable(fetch(session, target))
    return {**stored, "metadata": without(stored["metadata"], "labels", "annotations"), "spec": spec}
