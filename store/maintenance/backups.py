"""Online backups of the database, verified by reading them back."""

from __future__ import annotations

import hashlib
import mmap
import os
import shutil
import sqlite3
from collections.abc import Iterable, Mapping
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

from sqlalchemy import Connection, Engine, TableClause, create_engine, func, inspect, select, table
from sqlalchemy.exc import DatabaseError
from sqlalchemy.pool import NullPool

from rmctl.resources.canonical_json import Document
from rmctl.resources.installation import IN_BACKUP
from rmctl.resources.seals import MARK
from rmctl.store.auth.secrets import any_sealed
from rmctl.store.db import meta
from rmctl.store.db.engine import DATABASE, READ, WORKFLOW_FILE, open_engine
from rmctl.store.db.schema import Schema, find_revision
from rmctl.store.db.tables import changes
from rmctl.store.db.transaction import PinnedConnection, Tx, translate_error
from rmctl.store.db.transfer import replace_rows
from rmctl.store.errors import Corrupt, Full, Refused
from rmctl.store.resource_rows import verified

NAME = "backup"
DIRECTORY = "backups"
INCOMPLETE_COPY_HINT = "start a server on that directory, then run rmctl backup"
CHUNK_BYTES = 1024 * 1024
COMPANIONS = ("secrets", "tls", "http-token", WORKFLOW_FILE, IN_BACKUP)
"""What a server needs from its data directory besides the database."""


@dataclass(frozen=True)
class VerifiedBackup:
    """A summary of a verified backup, including its row counts by table and the revision of its last write."""

    schema: str
    revision: int
    rows: Mapping[str, int]
    size: int
    sha256: str
    from_postgres: bool = False
    has_seals: bool = False


def make(engine: Engine, path: Path, schema: Schema | None = None) -> VerifiedBackup:
    """Write a backup and verify it. Raises Full, OSError, or Refused if the backup is damaged."""
    copy(engine, path)
    return verify(path, schema)


def stage(engine: Engine, directory: Path, staging: Path) -> VerifiedBackup:
    """Copy the database and its companions in the data directory to a new directory. Raises like `make`."""
    staging.parent.mkdir(mode=0o700, exist_ok=True)
    staging.mkdir(mode=0o700)
    verified = make(engine, staging / DATABASE)
    stage_companions(directory, staging, COMPANIONS, are_sealed=engine.name != "sqlite")
    return verified


def stage_companions(directory: Path, staging: Path, names: Iterable[str], *, are_sealed: bool) -> None:
    """If the secrets' values `are_sealed` in the database, as on PostgreSQL, only their key is copied."""
    for source in (directory / name for name in names):
        if source.is_dir() and source.name == "secrets" and are_sealed:
            (staging / source.name).mkdir(mode=0o700)
            shutil.copy(source / "key", staging / source.name)
        elif source.is_dir():
            shutil.copytree(source, staging / source.name, ignore=shutil.ignore_patterns("*.new"))
        elif source.exists() and source.name == WORKFLOW_FILE:
            copy(open_engine(source), staging / source.name)
        elif source.exists():
            shutil.copy(source, staging)


def open_backup(engine: Engine, path: Path) -> tuple[VerifiedBackup, BinaryIO]:
    """Write a backup and return it open for reading. The file is already unlinked, so it needs no cleanup."""
    try:
        verified = make(engine, path)
        return verified, path.open("rb")
    finally:
        path.unlink(missing_ok=True)


def verify(path: Path, schema: Schema | None = None) -> VerifiedBackup:
    """Verify a backup by reading every row of every table and checking every resource's checksum.

    A backup from an older release has that release's tables. Raises Refused with a description of the problem.
    """
    if not path.is_file():
        raise Refused(f"{path}: no such file")
    log_file = path.with_name(f"{path.name}-wal")
    if log_file.exists() and log_file.stat().st_size:
        raise Refused(f"{path}: the latest writes are still in {log_file.name}: {INCOMPLETE_COPY_HINT}")
    engine = create_engine(
        "sqlite://",
        creator=lambda: sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro&immutable=1", uri=True),
        poolclass=NullPool,
    )
    try:
        with engine.connect() as connection, connection.begin():
            verdict = connection.exec_driver_sql("PRAGMA integrity_check").scalar()
            if verdict != "ok":
                raise Refused(f"{path}: damaged: {str(verdict).splitlines()[0]}")
            version = _schema(connection, path, schema or Schema())
            tx = Tx(PinnedConnection(connection), 0.0, writable=False)
            tables = inspect(connection).get_table_names()
            rows = {name: _count(tx, table(name)) for name in sorted(tables) if name != "alembic_version"}
            for row in connection.exec_driver_sql("SELECT * FROM resources"):
                verified(row)
            revision = int(tx.execute(select(func.coalesce(func.max(changes.c.revision), 0))).scalar_one())
            sealed = any_sealed(tx)
    except Corrupt as error:
        raise Refused(f"{path}: {error}") from error
    except (DatabaseError, sqlite3.DatabaseError) as error:
        raise Refused(f"{path}: cannot be read: {getattr(error, 'orig', error)}") from error
    finally:
        engine.dispose()
    return VerifiedBackup(version, revision, rows, path.stat().st_size, digest(path), sealed, has_seals(path))


def has_seals(path: Path) -> bool:
    """Return True if a backup may contain values that a definition has stored, and that only `secrets/key` opens."""
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return content.find(MARK.encode()) >= 0


def needs_keys(directory: Path, *, has_secrets: bool) -> bool:
    """Return True if a copy of the database alone cannot restore the server of this data directory."""
    return has_secrets or (directory / "tls/ca.pem").exists()


def record_backup(tx: Tx, verified: VerifiedBackup, where: str) -> None:
    """Record a backup as the most recent one."""
    meta.put(tx, NAME, record_of(verified, where, tx.now))


def record_of(verified: VerifiedBackup, where: str, now: float) -> Document:
    """Build the record that `last` returns. `at` is when the backup was verified."""
    return {
        "at": now,
        "revision": verified.revision,
        "size": verified.size,
        "sha256": verified.sha256,
        "where": where,
    }


def last(tx: Tx) -> Document | None:
    """Return the most recent backup's `at` (Unix seconds), `revision`, `size`, `sha256` and `where`."""
    record: Document | None = meta.find(tx, NAME)
    return record


def _schema(connection: Connection, path: Path, schema: Schema) -> str:
    revision = find_revision(connection)
    if revision is None:
        raise Refused(f"{path}: not an rmctl database")
    if revision not in schema.known:
        raise Refused(
            f"{path}: has schema {revision}, but this release only supports up to {schema.head}: use a newer rmctl"
        )
    return revision


def _count(tx: Tx, rows: TableClause) -> int:
    return int(tx.execute(select(func.count()).select_from(rows)).scalar_one())


def copy(engine: Engine, path: Path) -> None:
    """Copy a database to a single file with no WAL, without blocking readers or the writer. Raises Full or OSError."""
    with engine.connect() as connection:
        if engine.name != "sqlite":
            copy_rows(connection.execution_options(**READ), path)
            return
        source: Any = connection.connection.dbapi_connection
        needed = _size(source)
        if shutil.disk_usage(path.parent).free < needed:
            raise Full
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
        with closing(sqlite3.connect(path, isolation_level=None)) as target:
            source.backup(target)
            target.execute("PRAGMA journal_mode=DELETE")
    sync(path)


def copy_rows(source: Connection, path: Path) -> None:
    """Write a snapshot of a PostgreSQL database to a new SQLite file. Raises Failed, Refused or OSError."""
    schema = Schema()
    revision = find_revision(source)
    if revision is None:
        raise Refused("the database does not contain an rmctl store")
    if revision != schema.head:
        raise Refused(
            f"the database has schema {revision}, but this release uses {schema.head}: "
            "use the same rmctl version as its servers"
        )
    path.touch(0o600, exist_ok=False)
    try:
        with open_engine(path).connect() as target:
            schema.migrate(target)
            replace_rows(source, target)
            target.commit()
    except DatabaseError as error:
        raise translate_error(error) from None
    with closing(sqlite3.connect(path)) as file:
        file.execute("PRAGMA journal_mode=DELETE")
    sync(path)


def digest(path: Path) -> str:
    """Return a backup's SHA-256. Never call this on a live database: closing the file would release SQLite's locks."""
    hasher = hashlib.sha256()
    with path.open("rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            hasher.update(chunk)
    return hasher.hexdigest()


def sync(path: Path) -> None:
    """Flush a file and its directory entry to disk."""
    for name, flags in ((path, os.O_RDONLY), (path.parent, os.O_RDONLY | os.O_DIRECTORY)):
        handle = os.open(name, flags | os.O_CLOEXEC)
        try:
            os.fsync(handle)
        finally:
            os.close(handle)


def _size(source: Any) -> int:
    pages, size = (int(source.execute(f"PRAGMA {name}").fetchone()[0]) for name in ("page_count", "page_size"))
    return pages * size
