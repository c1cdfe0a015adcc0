"""`rmctl login`: verifies a server, gets a token for it, and stores both as the current context."""

from __future__ import annotations

import getpass
import re
import sys
from contextlib import closing
from http import HTTPStatus
from pathlib import Path
from typing import Annotated

import typer

from rmctl.cli.client import paths
from rmctl.cli.client.pinned_contexts import Entry, find_saved, pin_context
from rmctl.cli.client.session import Session
from rmctl.cli.client.transport.address import parse_address, parse_addresses
from rmctl.cli.client.transport.contexts import CREDENTIAL_ENV_VARS, Context, contexts_file, read_token
from rmctl.cli.client.transport.http import ApiClient, ClientCredentials
from rmctl.cli.commands.config import preferred_listener, reachable_address, read_contexts, write_contexts
from rmctl.cli.errors import ApiStatusError, Unreachable, UsageError
from rmctl.cli.output.terminal import out, print_info, safe
from rmctl.resources.commands import quoted
from rmctl.resources.owners import LOGIN_SOCKET

CONTEXT = "login"


def login(
    context: typer.Context,
    target: Annotated[
        str, typer.Argument(metavar="[ADDRESS|CONTEXT]", show_default=False, help="https://HOST:PORT, or a context")
    ] = "",
    pin: Annotated[
        str, typer.Option(metavar="DIGEST", show_default=False, help="the CA's pin, from `rmctl config users`")
    ] = "",
    token_file: Annotated[Path | None, typer.Option(metavar="FILE", help="file that contains the token")] = None,
    socket: Annotated[Path, typer.Option(metavar="PATH", help="the server's login socket")] = Path(LOGIN_SOCKET),
) -> int:
    """Log in to a server, and save it as the current context.

    It signs you in through a browser if the server has single sign-on, and otherwise reads a token. A context of the
    same fleet gets the new address, and keeps its token. --context NAME names a new context.

    Without an argument, log in as a member, on the server's machine. This replaces the token of your previous login.
    """
    session: Session = context.obj
    session.output()
    session.context = Context()  # --context may name one that does not exist yet
    if not target:
        if pin or token_file:
            raise UsageError("--pin and --token-file require an address or a context")
        return _log_in_as_member(socket)
    contexts = read_contexts().get("contexts", {})
    if pin:
        name, entry = pin_context(read_contexts(), target, pin, session.flags.context)
    else:
        name = find_saved(read_contexts(), target, session.flags.context)
        entry = contexts[name]
    if session.flags.project:
        entry = {**entry, "project": session.flags.project}
    entry, user = _authenticate(name, entry, token_file)
    document = read_contexts()  # signing in may have taken minutes
    document.setdefault("contexts", {})[name] = entry
    write_contexts({**document, "current-context": name})
    out(safe(f"logged in to {entry['server']} as {user}, context {name}"))
    return 0


def _authenticate(name: str, entry: Entry, token_file: Path | None) -> tuple[Entry, str]:
    """Return the entry with a credential that works, and its user."""
    if token_file is None and entry.keys() & {"token", "certificate"}:
        try:
            user = _identify(entry)
        except ApiStatusError as error:
            if error.code != HTTPStatus.UNAUTHORIZED:
                raise
        else:
            another = quoted("--context NAME login ADDRESS --pin DIGEST")
            print_info(f"The credential of context {safe(name)} is still valid. For a second one, use {another}.")
            return entry, user
    entry = {**entry, "token": _read_token(token_file)}
    return entry, _identify(entry)


def _identify(entry: Entry) -> str:
    with closing(_client(entry)) as client:
        user = client.send("POST", paths.WHO_AM_I, {})["status"]["userInfo"]
    return f"{user['username']} ({user['groups'][0]})"


def _client(entry: Entry) -> ApiClient:
    credentials = ClientCredentials(**{key: entry.get(key) for key in CREDENTIAL_ENV_VARS})
    return ApiClient(parse_addresses(entry.get("server", "")), credentials)


def _read_token(path: Path | None) -> str:
    try:
        if path is not None:
            token = read_token(path)
        else:
            token = getpass.getpass("Token: ") if sys.stdin.isatty() else sys.stdin.readline()
    except (EOFError, UnicodeDecodeError):
        token = ""
    if not re.fullmatch("[!-~]+", token.strip()):
        raise UsageError(f"{path or 'standard input'}: expected a token", hint="ask an admin for one")
    return token.strip()


def _log_in_as_member(socket: Path) -> int:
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
