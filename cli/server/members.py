"""Sets up `--members`: the group lookup, the login socket, and a check that the store agrees with the option."""

from __future__ import annotations

import errno
import grp
import os
import pwd
import socket
from pathlib import Path

from rmctl.cli.server.sockets import unix_socket
from rmctl.resources.labels import PERSONAL_LABEL
from rmctl.resources.names import PERSONAL_PREFIX
from rmctl.resources.owners import PERSONAL_KINDS
from rmctl.store import listing, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Refused


def is_in_group(group: str, account: str) -> bool:
    try:
        return grp.getgrnam(group).gr_gid in os.getgrouplist(account, pwd.getpwnam(account).pw_gid)
    except (KeyError, ValueError):
        return False


def check_store(tx: Tx, group: str) -> None:
    """Raise Refused if the option would let one person change what another runs, or what runs as the agent's user."""
    personal = set(listing.list_refs(tx, "bundle", (PERSONAL_LABEL, "true")))
    if personal and not group:
        ref = min(personal)
        raise Refused(
            f"{ref} in project {ref.project} runs as its owner, which only --members protects: "
            "start the server with --members GROUP, and delete the personal bundles before you drop it"
        )
    for kind in sorted(set(resources.stored_kinds(tx)) - (PERSONAL_KINDS - {"bundle"})) if group else ():
        for ref in listing.list_refs(tx, kind):
            if ref.project.startswith(PERSONAL_PREFIX) and ref not in personal:
                raise Refused(
                    f"--members would make {ref.project} a personal project, but it already holds {ref}: "
                    "start the server without --members, and move that project's resources to another project"
                )


def login_socket(path: Path) -> socket.socket:
    """Listen on a socket that every local user can connect to. Raises OSError."""
    with socket.socket(socket.AF_UNIX) as probe:
        if probe.connect_ex(str(path)) == 0:
            raise OSError(errno.EADDRINUSE, "another server is using this login socket", str(path))
    try:
        if not path.parent.exists():
            path.parent.mkdir(parents=True)
            path.parent.chmod(0o755)
        return unix_socket(path, 0o666)
    except OSError as error:
        remedy = "let the server's user write to its directory"
        raise OSError(
            error.errno, f"cannot create the login socket ({error.strerror or error}); {remedy}", str(path)
        ) from None
