"""`rmctl login`: gets a member's token from the server on this machine, and stores it as the current context."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Annotated

import typer

from rmctl.cli.client.session import Session
from rmctl.cli.client.transport.address import parse_address
from rmctl.cli.client.transport.contexts import contexts_file
from rmctl.cli.client.transport.http import ApiClient
from rmctl.cli.commands.config import preferred_listener, reachable_address, read_contexts, write_contexts
from rmctl.cli.errors import Unreachable
from rmctl.cli.output.terminal import out, safe
from rmctl.resources.owners import LOGIN_SOCKET

CONTEXT = "login"


def login(
    context: typer.Context,
    socket: Annotated[Path, typer.Option(metavar="PATH", help="the server's login socket")] = Path(LOGIN_SOCKET),
) -> int:
    """Log in as a member. Run it once, on the server's machine; it replaces the token of your previous login."""
    session: Session = context.obj
    session.output()
    document, address = read_contexts(), parse_address(f"unix:{socket.absolute()}")
    try:
        with closing(ApiClient(address)) as client:
            granted = client.send("POST", "/login")
    except Unreachable as error:
        error.hint = "run this on the machine where `rmctl server --members GROUP` is running"
        raise
    server = reachable_address(str(preferred_listener(granted["listeners"])), address)
    entry = {"server": server, "project": granted["project"], "token": granted["token"]}
    authority = contexts_file().absolute().with_name("login-ca.pem")
    if granted["authority"]:
        entry["authority"] = str(authority)
    document.setdefault("contexts", {})[CONTEXT] = entry
    write_contexts({**document, "current-context": CONTEXT})
    if granted["authority"]:
        authority.write_text(granted["authority"], encoding="ascii")
    out(f"logged in to {safe(server)} as {safe(granted['name'])}, in project {safe(granted['project'])}")
    return 0
