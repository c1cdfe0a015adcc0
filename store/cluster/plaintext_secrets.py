"""Removes the plain-text secret files that a data directory retains from before its migration to PostgreSQL."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from rmctl.store.auth import earlier_values
from rmctl.store.auth.secrets import SecretFiles
from rmctl.store.cluster.sealed_secrets import SealingKey
from rmctl.store.db.transaction import Tx
from rmctl.store.maintenance import epochs

DIRECTORIES = ("secrets", "replaced-*/secrets", "restoring-*/secrets", "backups/staged/secrets")
"""The server's own, those that a restore has moved aside, and those of an interrupted restore or backup."""


def remove_superseded(tx: Tx, data: Path) -> list[Path]:
    """Remove each value that the database has superseded, and return the files that remain.

    `tx` must read committed data. A value that may be the only copy stays, and so does a file that cannot be changed.
    """
    paths, key_path = _list_files(data), data / "secrets" / "key"
    if not paths or not key_path.exists():
        return paths
    database = _Database(tx, SecretFiles(key_path.parent, str))
    for path in paths:
        directory = path.parents[1]
        with suppress(OSError, ValueError, AttributeError):  # read-only, not JSON, or not a JSON object
            if (directory / "key").exists() and (directory / "key").read_bytes() != key_path.read_bytes():
                continue  # another fleet's secrets
            _remove_values(path, SecretFiles(directory, str), database)
            path.parent.rmdir()  # fails until the project's last file is gone
    return _list_files(data)


def _list_files(data: Path) -> list[Path]:
    patterns = (f"{directory}/*/*.json{suffix}" for directory in DIRECTORIES for suffix in ("", ".new"))
    return [path for pattern in patterns for path in sorted(data.glob(pattern))]


def _remove_values(path: Path, files: SecretFiles, database: _Database) -> None:
    if path.suffix == ".new":  # an interrupted write, which was never acknowledged
        path.unlink(missing_ok=True)
        return
    project, name = path.parent.name, path.stem
    for key, value in files.values(project, name).items():
        if database.supersedes(project, name, key, value):
            files.remove(project, name, key)


class _Database:
    """What this server's key can read back from the database."""

    def __init__(self, tx: Tx, files: SecretFiles) -> None:
        key = SealingKey(files.derive)
        self._files = files
        self._digests = {secret[:3]: secret.digest for secret in earlier_values.list_with_current(tx)}
        self._values = {secret: key.read_back(tx, *secret) for secret in self._digests}
        # Files can belong only to a database that was migrated, which is a restore, and whose values the key opens.
        has_right_key = not self._values or any(value is not None for value in self._values.values())
        self._owns_files = has_right_key and epochs.get_number(tx) > 0

    def supersedes(self, project: str, name: str, key: str, value: str) -> bool:
        digest, stored = self._digests.get((project, name, key)), self._values.get((project, name, key))
        if digest is None:
            return self._owns_files
        if stored is None:
            return False
        return stored == value or digest not in self._files.digest(project, value)
