"""Restores a backup into a data directory that no server is using.

Effects are put on hold until an operator resumes them.
"""

from __future__ import annotations

import json
import os
import sqlite3
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from rmctl.resources.canonical_json import Document, canonical
from rmctl.resources.instants import rfc3339
from rmctl.resources.registry import KINDS
from rmctl.store import pauses
from rmctl.store.capacity import slot_numbers
from rmctl.store.db.engine import DATABASE, WORKFLOW_FILE, check_local_file_system
from rmctl.store.db.lock import lock_directory
from rmctl.store.errors import DatabaseExists, Refused
from rmctl.store.maintenance import backups, epochs, key_files
from rmctl.store.maintenance.backups import VerifiedBackup
from rmctl.store.resource_rows import checksum

SUFFIXES = ("", "-wal", "-shm")
LAST_WRITE = "SELECT max(at) FROM (SELECT at FROM changes UNION ALL SELECT last_heartbeat FROM node_facts)"
REVISION_GAP = 1_000_000
"""The minimum revision jump on restore. It exceeds what the lost database could have used, so every watch relists.

So that a second restore repeats no revision, the jump is from the newest one that the data directory has seen, and it
goes at least to the Unix time in milliseconds.
"""

GENERATION_GAP = 1000
"""The minimum jump for unique generations on restore. The new generation is also at least the Unix time in seconds."""


@dataclass(frozen=True)
class Restored:
    """The result of a restore. `aside` is where the old database was moved, or None if there was no old database."""

    verified: VerifiedBackup
    aside: Path | None


def restore(
    file: Path,
    directory: Path,
    *,
    by: str,
    now: float,
    replace: bool = False,
    snapshot: str = "",
    companions: Path | None = None,
    seen: int = 0,
) -> Restored:
    """Restore a backup. Raises Refused if it is damaged, or if the directory is in use or already has a database.

    If `file` was unpacked from a snapshot, `snapshot` describes it. The files in the directory `companions` are moved
    into place too.
    `seen` is a revision that the replaced database has used, if the directory does not record it.
    """
    verified = backups.verify(file)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    check_local_file_system(directory)
    lock = lock_directory(directory)
    try:
        give_to_owner(directory, lock.path)
        database = directory / DATABASE
        if database.exists() and not replace:
            raise DatabaseExists(directory)
        staged = directory / f"{DATABASE}.restored"
        staged.unlink(missing_ok=True)
        _copy(file, staged)
        _prepare(staged, snapshot or str(file), snapshot or file.name, by=by, now=now, seen=max(seen, lock.revision))
        has_secrets = verified.from_postgres or verified.has_seals or bool(key_files.find_missing(file, None).secrets)
        is_whole = companions is not None or not backups.needs_keys(directory, has_secrets=has_secrets)
        if is_whole and not (database.exists() and file.samefile(database)):
            _record_backup(staged, backups.record_of(verified, snapshot or str(file.absolute()), now))
        if backups.verify(staged).rows["resources"] != verified.rows["resources"]:
            raise Refused(f"the copy {staged} differs from {file}: check the disk and try again")
        give_to_owner(directory, staged)
        aside = replace_files(directory, companions, now)
        staged.replace(database)
        backups.sync(database)
    finally:
        lock.release()
    return Restored(verified, aside)


def _copy(file: Path, staged: Path) -> None:
    with closing(sqlite3.connect(f"{file.absolute().as_uri()}?mode=ro&immutable=1", uri=True)) as source:
        staged.touch(0o600)
        with closing(sqlite3.connect(staged)) as target:
            source.backup(target)


def _prepare(staged: Path, source: str, name: str, *, by: str, now: float, seen: int) -> None:
    """Put effects on hold, advance the epoch, and restart the change log at a much higher revision."""
    hold = canonical({"reason": f"restored from {name}", "by": by, "since": now})
    with closing(sqlite3.connect(staged)) as connection, connection:
        connection.execute("PRAGMA journal_mode=DELETE")
        snapshot_at = connection.execute(LAST_WRITE).fetchone()[0]
        restored = canonical({"at": now, "file": source, "by": by, "when": rfc3339(now), "snapshotAt": snapshot_at})
        row = connection.execute("SELECT value FROM meta WHERE name = ?", (epochs.NAME,)).fetchone()
        epoch = str(epochs.after_restore(0 if row is None else int(row[0]), now))
        for key, value in ((pauses.HOLD, hold), (pauses.RESTORED, restored), (epochs.NAME, epoch)):
            connection.execute("INSERT OR REPLACE INTO meta (name, value) VALUES (?, ?)", (key, value))
        head = connection.execute("SELECT coalesce(max(revision), 0) FROM changes").fetchone()[0]
        revision = max(max(head, seen) + REVISION_GAP, int(now * 1000))
        connection.execute("DELETE FROM changes WHERE revision < ?", (head,))
        connection.execute("UPDATE changes SET revision = ?", (revision,))
        connection.execute("UPDATE resources SET resource_version = ? WHERE resource_version = ?", (revision, head))
        connection.execute("DELETE FROM sqlite_sequence WHERE name = 'changes'")
        connection.execute("INSERT INTO sqlite_sequence (name, seq) VALUES ('changes', ?)", (revision,))
        connection.execute("UPDATE node_facts SET connected = 0")
        _advance_generations(connection, now)
        slot_numbers.skip_after_restore(connection)


def _advance_generations(connection: sqlite3.Connection, now: float) -> None:
    """Give resources of kinds with `unique_generations` a generation that the lost database cannot have used."""
    connection.row_factory = sqlite3.Row
    kinds = [kind.name for kind in KINDS if kind.unique_generations]
    for row in [row for kind in kinds for row in connection.execute("SELECT * FROM resources WHERE kind = ?", (kind,))]:
        status = json.loads(row["status"])
        generation = max(row["generation"] + GENERATION_GAP, int(now))
        for part in (status, *status.get("conditions", ())):
            if part.get("observedGeneration") == row["generation"]:
                part["observedGeneration"] = generation
        status["restoredGeneration"] = generation
        new = {**dict(row), "generation": generation, "status": canonical(status)}
        connection.execute(
            "UPDATE resources SET generation = ?, status = ?, checksum = ? WHERE uid = ?",
            (generation, new["status"], checksum(new), row["uid"]),
        )


def _record_backup(staged: Path, record: Document) -> None:
    """Record the source file as the restored database's most recent backup."""
    with closing(sqlite3.connect(staged)) as connection, connection:
        connection.execute("INSERT OR REPLACE INTO meta (name, value) VALUES (?, ?)", (backups.NAME, canonical(record)))


def replace_files(directory: Path, unpacked: Path | None, now: float) -> Path | None:
    """Move the database aside, and replace its companions with those in `unpacked`. Return where the old files are."""
    names = [f"{DATABASE}{suffix}" for suffix in SUFFIXES]
    if unpacked is not None:
        names += [*backups.COMPANIONS, *(f"{WORKFLOW_FILE}{suffix}" for suffix in SUFFIXES[1:])]
    old = [directory / name for name in names if (directory / name).exists()]
    aside = directory / f"replaced-{int(now)}" if old else None
    if aside is not None:
        aside.mkdir(mode=0o700)
        give_to_owner(directory, aside)
        for path in old:
            path.rename(aside / path.name)
    if unpacked is not None:
        for path in unpacked.rglob("*"):
            give_to_owner(directory, path)
            backups.sync(path)
        for path in (unpacked / name for name in backups.COMPANIONS if (unpacked / name).exists()):
            path.rename(directory / path.name)
    return aside


def give_to_owner(directory: Path, path: Path) -> None:
    """The server runs as its data directory's owner, who could not read a file that root has restored."""
    owner = directory.stat()
    if os.geteuid() == 0 and owner.st_uid != 0:
        os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
