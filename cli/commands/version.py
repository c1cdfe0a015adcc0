"""`rmctl version`: the versions of client and server, and their commits where they are known."""

from __future__ import annotations

from typing import Annotated

import typer

from rmctl.cli.client import paths
from rmctl.cli.client.session import Session
from rmctl.cli.commit import find_commit
from rmctl.cli.output.formats import emit
from rmctl.cli.output.terminal import out, safe
from rmctl.resources.version import VERSION


def version(
    context: typer.Context,
    client: Annotated[bool, typer.Option("--client", help="print only the version of this client")] = False,
) -> int:
    """Print the versions of client and server, and their commits if known. Exits 4 if no server answers."""
    session: Session = context.obj
    form = session.output("json", "yaml")
    found = {"client": VERSION, "clientCommit": find_commit()}
    if not form:
        out(_line(f"rmctl   {VERSION}", found["clientCommit"]))
    if not client:
        answer = session.client.get(paths.VERSION)
        found["server"] = _rmctl_version(str(answer.get("version") or answer.get("gitVersion") or ""))
        dirty = "-dirty" if answer.get("gitTreeState") == "dirty" else ""
        found["serverCommit"] = f"{answer.get('gitCommit') or ''}{dirty}"
        if not form:
            out(_line(f"server  {found['server']}  {session.address}", found["serverCommit"]))
    if form:
        emit({name: value for name, value in found.items() if value}, form)
    return 0


def _line(start: str, commit: str) -> str:
    """The commit comes last, so that scripts find the other columns in their places."""
    return safe(f"{start}  commit {commit}" if commit else start)


def _rmctl_version(text: str) -> str:
    """The last part of `v1.32.0+rmctl.0.1.0`, which starts with a version of the Kubernetes API."""
    return text.rpartition("+rmctl.")[2].removeprefix("v")
