"""Restores a backup into a data folder that no server uses.

Effects are held until somebody resumes them.
"""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from rmctl.resources.canonical_json import Document, canonical
from rmctl.resources.instants import rfc3339
from rmctl.resources.registry import KINDS
from rmctl.store import pauses
from rmctl.store.db.engine import DATABASE, refuse_network_file_system
from rmctl.store.db.lock import lock_folder
from rmctl.store.errors import Refused
from rmctl.store.maintenance import backups, epochs
from rmctl.store.maintenance.backups import Verified
from rmctl.store.resource_rows import checksum

SUFFIXES = ("", "-wal", "-shm")
REVISION_GAP = 1_000_000
"""Revisions skip at least so many numbers, more than the lost database can have used, so that every watch lists again.
They also exceed the milliseconds since 1970, so that restoring a backup twice never repeats a revision."""

GENERATION_GAP = 1000
"""Unique generations skip at least so many numbers. They are also at least the seconds since 1970."""


@dataclass(frozen=True)
class Restored:
    """`aside` is where the replaced database is kept, None if there was none."""

    verified: Verified
    aside: Path | None


def restore(file: Path, folder: Path, *, by: str, now: float, replace: bool = False) -> Restored:
    """Restore a backup. Raises Refused if it is damaged, if the folder is in use, or if it has a database already."""
    verified = backups.verify(file)
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    refuse_network_file_system(folder)
    lock = lock_folder(folder)
    try:
        database = folder / DATABASE
        if database.exists() and not replace:
            raise Refused(f"{folder} already holds a database")
        made = folder / f"{DATABASE}.restored"
        made.unlink(missing_ok=True)
        _copy(file, made)
        _prepare(made, file, by=by, now=now)
        if not (database.exists() and file.samefile(database)):
            _record_backup(made, backups.record_of(verified, str(file.absolute()), now))
        if backups.verify(made).rows["resources"] != verified.rows["resources"]:
            raise Refused(f"the copy {made} differs from {file}: check the disk and try again")
        aside = move_aside(folder, now) if database.exists() else None
        made.replace(database)
        backups.sync(database)
    finally:
        lock.release()
    return Restored(verified, aside)


def _copy(file: Path, made: Path) -> None:
    with closing(sqlite3.connect(f"{file.absolute().as_uri()}?mode=ro&immutable=1", uri=True)) as source:
        made.touch(0o600)
        with closing(sqlite3.connect(made)) as target:
            source.backup(target)


def _prepare(made: Path, file: Path, *, by: str, now: float) -> None:
    """Hold all effects, raise the epoch, and restart the log of changes at a much higher revision."""
    reason = f"restored from {file.name}"
    hold = canonical({"reason": reason, "by": by, "since": now})
    restored = canonical({"at": now, "file": str(file), "by": by, "when": rfc3339(now)})
    with closing(sqlite3.connect(made)) as connection, connection:
        connection.execute("PRAGMA journal_mode=DELETE")
        found = connection.execute("SELECT value FROM meta WHERE name = ?", (epochs.NAME,)).fetchone()
        epoch = str(epochs.after_restore(0 if found is None else int(found[0]), now))
        for name, value in ((pauses.HOLD, hold), (pauses.RESTORED, restored), (epochs.NAME, epoch)):
            connection.execute("INSERT OR REPLACE INTO meta (name, value) VALUES (?, ?)", (name, value))
        head = connection.execute("SELECT coalesce(max(revision), 0) FROM changes").fetchone()[0]
        revision = max(head + REVISION_GAP, int(now * 1000))
        connection.execute("DELETE FROM changes WHERE revision < ?", (head,))
        connection.execute("UPDATE changes SET revision = ?", (revision,))
        connection.execute("UPDATE resources SET resource_version = ? WHERE resource_version = ?", (revision, head))
        connection.execute("DELETE FROM sqlite_sequence WHERE name = 'changes'")
        connection.execute("INSERT INTO sqlite_sequence (name, seq) VALUES ('changes', ?)", (revision,))
        connection.execute("UPDATE node_facts SET connected = 0")
        _raise_generations(connection, now)


def _raise_generations(connection: sqlite3.Connection, now: float) -> None:
    """Give the kinds with `unique_generations` a generation that the lost database cannot have used."""
    connection.row_factory = sqlite3.Row
    kinds = [kind.name for kind in KINDS if kind.unique_generations]
    for row in [row for kind in kinds for row in connection.execute("SELECT * FROM resources WHERE kind = ?", (kind,))]:
        status = json.loads(row["status"])
        generation = max(row["generation"] + GENERATION_GAP, int(now))
        for part in (status, *status.get("conditions", ())):
            if part.get("observedGeneration") == row["generation"]:
                part["observedGeneration"] = generation
        new = {**dict(row), "generation": generation, "status": canonical(status)}
        connection.execute(
            "UPDATE resources SET generation = ?, status = ?, checksum = ? WHERE uid = ?",
            (generation, new["status"], checksum(new), row["uid"]),
        )


def _record_backup(made: Path, record: Document) -> None:
    """The restored file is the newest backup of what it was restored to."""
    with closing(sqlite3.connect(made)) as connection, connection:
        connection.execute("INSERT OR REPLACE INTO meta (name, value) VALUES (?, ?)", (backups.NAME, canonical(record)))


def move_aside(folder: Path, now: float) -> Path:
    """Keep the replaced database with its log in a folder of its own."""
    aside = folder / f"replaced-{int(now)}"
    aside.mkdir(mode=0o700)
    for suffix in SUFFIXES:
        path = folder / f"{DATABASE}{suffix}"
        if path.exists():
            path.rename(aside / path.name)
    return aside
