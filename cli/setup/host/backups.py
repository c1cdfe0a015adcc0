"""Unpacks a backup on a new server's host, and moves it into place once it has been checked."""

from __future__ import annotations

import base64
import json
import os
import shutil
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

from rmctl.cli.setup.host.configuration import read_definitions
from rmctl.cli.setup.host.system import read, run
from rmctl.resources.installation import IN_BACKUP, SENT_FILES, SERVER_DATA
from rmctl.store.capacity.offline_facts import Database, Roles, read_database, read_roles

UNPACKED = Path(SERVER_DATA, "unpacked")
RECEIVED = UNPACKED / "backup.db"
RECEIVED_KEYS = UNPACKED / "backup.db.keys"


@dataclass(frozen=True, kw_only=True)
class Unpacked:
    """A backup's contents. Whatever it lacks is empty."""

    description: str
    database: Database
    roles: Roles
    authority: str = ""
    settings: str = ""
    files: dict[str, str] = field(default_factory=dict, repr=False)
    """The files that the settings name, by their path on the server."""
    definitions: dict[str, str]
    missing: list[str] = field(default_factory=list)
    """Descriptions of the secrets and keys that it lacks."""


def discard() -> None:
    shutil.rmtree(UNPACKED, ignore_errors=True)


def receive(chunk: str, is_keys: bool) -> None:
    """Append to the backup file, or to its keys, which the client is sending in base64."""
    UNPACKED.mkdir(mode=0o700, parents=True, exist_ok=True)
    with (RECEIVED_KEYS if is_keys else RECEIVED).open("ab") as file:
        file.write(base64.b64decode(chunk))


def unpack_file(release: str) -> Unpacked:
    try:
        return _unpack(release, [str(RECEIVED)], {})
    finally:
        RECEIVED.unlink(missing_ok=True)
        RECEIVED_KEYS.unlink(missing_ok=True)


def unpack_snapshot(release: str, repository: str, password: str, keys: dict[str, str]) -> Unpacked:
    with tempfile.NamedTemporaryFile(dir="/run", buffering=0) as file:
        file.write(os.fsencode(password))
        return _unpack(release, [f"--from={repository}", f"--password-file={file.name}"], keys)


def _unpack(release: str, source: list[str], keys: dict[str, str]) -> Unpacked:
    restore = (f"{release}/bin/rmctl", f"--server=unix:{UNPACKED}/rmctl.sock", "restore", f"--data={UNPACKED}")
    result = json.loads(run(*restore, *source, "-o", "json", variables=keys))
    sent = UNPACKED / IN_BACKUP / "files"
    return Unpacked(
        description=result["file"],
        database=read_database(str(UNPACKED)),
        roles=read_roles(str(UNPACKED)),
        authority=read(UNPACKED / "tls/ca.pem").strip(),
        settings=read(UNPACKED / IN_BACKUP / "server.toml"),
        files={f"{SENT_FILES}/{file.relative_to(sent)}": read(file) for file in sent.rglob("*") if file.is_file()},
        definitions=read_definitions(UNPACKED / IN_BACKUP),
        missing=result["missing"],
    )


def move_into_place() -> None:
    """The database is last, so a host that has one is completely restored."""
    shutil.rmtree(UNPACKED / IN_BACKUP, ignore_errors=True)
    run("chown", "--recursive", "rmctl:", UNPACKED)
    for path in sorted(UNPACKED.iterdir(), key=lambda path: path.name == "state.db"):
        run("mv", "--no-target-directory", "--backup=numbered", path, Path(SERVER_DATA, path.name))
    UNPACKED.rmdir()
