"""`rmctl version`: prints the client and server versions, and their commits if known."""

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
    client: Annotated[bool, typer.Option("--client", help="print only the client version")] = False,
) -> int:
    """Print the client and server versions, and their commits if known. Exits 4 if the server is unreachable."""
    session: Session = context.obj
    output_format = session.output("json", "yaml")
    versions = {"client": VERSION, "clientCommit": find_commit()}
    if not output_format:
        out(_line(f"rmctl   {VERSION}", versions["clientCommit"]))
    if not client:
        session.client.checks_version = False
        response = session.client.get(paths.VERSION)
        versions["server"] = _rmctl_version(str(response.get("version") or response.get("gitVersion") or ""))
        dirty = "-dirty" if response.get("gitTreeState") == "dirty" else ""
        versions["serverCommit"] = f"{response.get('gitCommit') or ''}{dirty}"
        if not output_format:
            out(_line(f"server  {versions['server']}  {session.address}", versions["serverCommit"]))
    if output_format:
        emit({name: value for name, value in versions.items() if value}, output_format)
    return 0


def _line(start: str, commit: str) -> str:
    """Append the commit last, so that the other columns keep their positions for scripts."""
    return safe(f"{start}  commit {commit}" if commit else start)


def _rmctl_version(text: str) -> str:
    """Extract the rmctl version from a string such as `v1.32.0+rmctl.0.1.0`, which leads with a Kubernetes version."""
    return text.rpartition("+rmctl.")[2].removeprefix("v")
