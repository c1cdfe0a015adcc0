"""`FILE.keys`: the secrets and certificates that a backup file needs, which the API never returns.

It is a ZIP archive of the database's companions. Its comment is the SHA-256 of the backup that it belongs to.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple
from zipfile import BadZipFile, ZipFile

from rmctl.resources.installation import IN_BACKUP
from rmctl.store.auth.secrets import INDEX_PREFIX, PRIVATE_DIRECTORY, PRIVATE_FILE, SEALING_KEY, SecretFiles
from rmctl.store.db.lock import read_holder
from rmctl.store.errors import Refused
from rmctl.store.maintenance import backups


class MissingKeys(NamedTuple):
    """What a restored server would lack. `secrets` are the PROJECT/NAME of those without their values."""

    secrets: tuple[str, ...]
    sealing_key: bool
    status_key: bool = False
    """Whether the key is missing that opens the seals in custom resources' statuses, effects and runs."""


def path_of(backup: Path) -> Path:
    return backup.with_name(f"{backup.name}.keys")


def is_directory_of(backup: Path, directory: Path, server_pid: int | None) -> bool:
    """Return True if the data directory is readable, and is that of the backup's store and, if given, of this server.

    A remote server's path may also exist on this machine, for another server or from before a move.
    """
    pid, store = read_holder(directory)
    return bool(store) and server_pid in (None, pid) and store == _read_meta(backup).get("store")


def write(backup: Path, sha256: str, directory: Path, target: Path) -> None:
    """Archive the data directory's companions in a new file. Raises OSError or Full."""
    # Settings in the data directory are left over from a restore, so they may be outdated.
    names = [name for name in backups.COMPANIONS if name != IN_BACKUP]
    with TemporaryDirectory(dir=target.parent, prefix=".keys-") as scratch:
        staging = Path(scratch)
        backups.stage_companions(directory, staging, names, are_sealed=SEALING_KEY in _read_meta(backup))
        target.touch(PRIVATE_FILE, exist_ok=False)
        with ZipFile(target, "w", strict_timestamps=False) as archive:
            archive.comment = sha256.encode()
            for path in sorted(staging.rglob("*")):
                archive.write(path, path.relative_to(staging))
    backups.sync(target)


@contextmanager
def unpacked(backup: Path, parent: Path | None) -> Iterator[Path]:
    """Unpack the backup's keys into a temporary directory in `parent`. Raises Refused or OSError."""
    source = path_of(backup)
    remedy = "move it away to restore only the database"
    with TemporaryDirectory(dir=parent, prefix="restoring-") as scratch:
        try:
            with ZipFile(source) as archive:
                if archive.comment != backups.digest(backup).encode():
                    raise Refused(f"{source} belongs to another backup than {backup}; {remedy}")
                archive.extractall(scratch)
        except BadZipFile as error:
            raise Refused(f"{source}: damaged: {error}; {remedy}") from None
        for path in Path(scratch).rglob("*"):
            path.chmod(PRIVATE_DIRECTORY if path.is_dir() else PRIVATE_FILE)
        yield Path(scratch)


def find_missing(backup: Path, directory: Path | None) -> MissingKeys:
    """Compare a verified backup's secrets with the files in `directory`."""
    meta = _read_meta(backup)
    lacks_key = directory is None or not (directory / "secrets/key").exists()
    if SEALING_KEY in meta:
        return MissingKeys((), sealing_key=lacks_key)
    files = None if directory is None else SecretFiles(directory / "secrets", str)
    missing = set()
    for entry in meta:
        if entry.startswith(INDEX_PREFIX):
            _, project, name, key = entry.split("/", 3)
            if files is None or key not in files.keys(project, name):
                missing.add(f"{project}/{name}")
    return MissingKeys(tuple(sorted(missing)), sealing_key=False, status_key=lacks_key and backups.has_seals(backup))


def _read_meta(backup: Path) -> dict[str, str]:
    with closing(sqlite3.connect(f"{backup.absolute().as_uri()}?mode=ro&immutable=1", uri=True)) as connection:
        return dict(connection.execute("SELECT name, value FROM meta"))
