"""Merge patches of the verbs, under a field manager of their own, so that `rmctl apply` does not revert them."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from rmctl.cli.client import paths
from rmctl.cli.client.http import MERGE
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.output.formats import emit_all
from rmctl.cli.output.terminal import out, say
from rmctl.cli.views.wire import Document

MANAGER = "rmctl-verbs"
UNCHANGED = "unchanged"
"""The outcome of a write that changes nothing."""


def patch(session: Session, target: Target, spec: dict[str, Any]) -> Document:
    """The resource after a merge patch of its spec. Raises ServerRefused."""
    return change(session, target, {"spec": spec})


def change(session: Session, target: Target, body: Document, *, dry_run: bool = False) -> Document:
    """The resource after a merge patch. Raises ServerRefused."""
    query = {"fieldManager": MANAGER, **({"dryRun": "All"} if dry_run else {})}
    path = paths.item(target, target.project or session.project)
    return session.client.send("PATCH", path, body, query=query, content_type=MERGE)


def patch_all(session: Session, targets: list[Target], spec: dict[str, Any], done: str, advice: str = "") -> int:
    """Merge `spec` into the spec of each target, and print the result."""
    form = session.output("json", "yaml", "name")
    found = [patch(session, target, spec) for target in targets]
    return print_changed(form, targets, found, done, session.scope_commands(advice))


def print_changed(
    form: str,
    targets: list[Target],
    found: list[Document],
    done: str,
    advice: str = "",
    *,
    same: Collection[Target] = (),
) -> int:
    """Print `KIND/NAME DONE` for each target, `unchanged` for those in `same`, and the advice; or the documents."""
    if form:
        emit_all(found, form)
        return 0
    for target in targets:
        out(f"{target} {'unchanged' if target in same else done}")
    if advice and len(same) < len(targets):
        say(f"Next: {advice.format(target=targets[0], name=str(targets[0]).partition('/')[2])}")
    return 0
