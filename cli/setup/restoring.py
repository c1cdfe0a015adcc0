"""The steps that `setup --restore` adds: reading the backup before the server starts, and the audit at the end."""

from __future__ import annotations

import base64
from dataclasses import replace
from pathlib import Path
from typing import Any

from rmctl.cli.output.terminal import out, out_lines, safe, warn
from rmctl.cli.server.restic import parse_keys
from rmctl.cli.server.settings import flatten
from rmctl.cli.setup.checks import MAX_NAMED, NOT_RESTORED, SetupRefused
from rmctl.cli.setup.connection import Connection, HostError
from rmctl.cli.setup.host import backups, server_api
from rmctl.cli.setup.inputs import KEYS_FILE, PASSWORD_FILE, BackupSource, UserSettings
from rmctl.cli.setup.plan import SetupPlan, SetupRequest
from rmctl.cli.setup.settings import parse_stored
from rmctl.resources.installation import SENT_FILES
from rmctl.resources.records.messages import abridged
from rmctl.store.maintenance import key_files

CHUNK_BYTES = 4 * 1024 * 1024


def unpack_backup(plan: SetupPlan, source: BackupSource, server: Connection) -> SetupRequest:
    """Return the request, completed with the backup's settings and definitions. The user's own take precedence."""
    try:
        unpacked = _unpack(plan.head.release, source, server)
    except HostError as error:
        raise HostError(error.target, f"reading the backup failed: {error.problem}", hint=NOT_RESTORED) from None
    out(safe(f"{server.target}  read {source.file or unpacked.description}"))
    request = replace(plan.request, restore=replace(source, unpacked=unpacked))
    if request.settings is None and (values := parse_stored(unpacked.settings)):
        request = replace(request, settings=_with_credentials(values, source, unpacked.files))
    if request.definitions is None:
        request = replace(request, definitions=unpacked.definitions or None)

    if unpacked.missing:
        warn(safe(f"the backup lacks {'; '.join(unpacked.missing)}; before you resume, run `rmctl doctor`"))
    if not unpacked.authority:
        warn("the backup has no CA, so the server creates one; the named nodes and this client will trust it")
    if request.settings is None:
        warn(
            "the backup has no settings, so the server has the defaults, and takes no backups; send yours with --config"
        )
    if request.definitions is None:
        warn("the backup has no definitions; if you have custom kinds or workflows, send them with --definitions")
    return request


def _unpack(release: str, source: BackupSource, server: Connection) -> backups.Unpacked:
    server.call(backups.discard)
    if source.file is None:
        keys = parse_keys(source.credentials.get(KEYS_FILE, ""))
        return server.call(backups.unpack_snapshot, release, source.name, source.credentials[PASSWORD_FILE], keys)
    _send(source.file, server, is_keys=False)
    if (key_file := key_files.path_of(source.file)).exists():
        _send(key_file, server, is_keys=True)
    return server.call(backups.unpack_file, release)


def _send(path: Path, server: Connection, *, is_keys: bool) -> None:
    with path.open("rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            server.call(backups.receive, base64.b64encode(chunk).decode(), is_keys)


def _with_credentials(values: dict[str, Any], source: BackupSource, held: dict[str, str]) -> UserSettings:
    """A backup holds only some of the files that its settings name. The user has just supplied those of `[backup]`."""
    backup = values.pop("backup", {})
    named = {name: str(value) for name, value in flatten(values).items()}
    if missing := [name for name, value in named.items() if SENT_FILES in value and value not in held]:
        problem = f"the backup has the settings, but not the files of {', '.join(missing)}; add --config with your copy"
        raise SetupRefused([problem], hint=NOT_RESTORED)
    if backup:
        backup.pop("oldPasswordFile", None)
        backup["passwordFile"] = PASSWORD_FILE
        if KEYS_FILE in source.credentials:
            backup["keysFile"] = KEYS_FILE
        values["backup"] = backup
    return UserSettings(values, source.credentials | held)


def print_audit(plan: SetupPlan, server: Connection) -> None:
    audit = server.call(server_api.run_client, plan.server_data, ["audit", "capacity"])
    out_lines(["", "The server is paused. Its records, compared with the nodes:", *map(safe, audit.splitlines())])
    if absent := sorted(server.call(server_api.request, plan.server_data, "diagnosis")["disconnected"]):
        warn(
            f"not connected: {safe(abridged(absent, MAX_NAMED))}. Before you resume, repeat this command with each "
            "machine that still exists, or its jobs can run twice. For one that is gone, run "
            "`rmctl node lost NAME --reason TEXT`"
        )
