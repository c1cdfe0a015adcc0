"""Backups: copies of the database, made while the server writes, and verified by reading them back."""

from __future__ import annotations

import hashlib
import os
import shutil
import sqlite3
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

from sqlalchemy import Connection, Engine, TableClause, create_engine, func, inspect, select, table
from sqlalchemy.exc import DatabaseError
from sqlalchemy.pool import NullPool

from rmctl.resources.canonical_json import Document
from rmctl.store.auth.secrets import any_sealed
from rmctl.store.db import meta
from rmctl.store.db.engine import READ, open_engine
from rmctl.store.db.schema import Schema, find_revision
from rmctl.store.db.tables import changes
from rmctl.store.db.transaction import PinnedConnection, Tx, translate_error
from rmctl.store.db.transfer import replace_rows
from rmctl.store.errors import Corrupt, Full, Refused
from rmctl.store.resource_rows import verified

NAME = "backup"
FOLDER = "backups"
GET_WHOLE = "start a server on that folder, then run rmctl backup"
PART_BYTES = 1024 * 1024


@dataclass(frozen=True)
class Verified:
    """The content of a verified backup: the number of rows by table, and the revision of the last write."""

    schema: str
    revision: int
    rows: Mapping[str, int]
    size: int
    sha256: str
    from_postgres: bool = False


def make(engine: Engine, path: Path, schema: Schema | None = None) -> Verified:
    """Write a backup and verify it. Raises Full, OSError, and Refused if the backup is damaged."""
    copy(engine, path)
    return verify(path, schema)


def open_backup(engine: Engine, path: Path) -> tuple[Verified, BinaryIO]:
    """Write a backup and return it open for reading. The file has no name any more, so that it needs no cleanup."""
    try:
        verified = make(engine, path)
        return verified, path.open("rb")
    finally:
        path.unlink(missing_ok=True)


def verify(path: Path, schema: Schema | None = None) -> Verified:
    """Read a backup, with every row of every table and the checksum of every resource.

    A backup of an older release has the tables of that release. Raises Refused, which names the problem.
    """
    if not path.is_file():
        raise Refused(f"{path}: no such file")
    log_file = path.with_name(f"{path.name}-wal")
    if log_file.exists() and log_file.stat().st_size:
        raise Refused(f"{path}: the last writes are in {log_file.name} beside it: {GET_WHOLE}")
    engine = create_engine(
        "sqlite://",
        creator=lambda: sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro&immutable=1", uri=True),
        poolclass=NullPool,
    )
    try:
        with engine.connect() as connection, connection.begin():
            wrong = connection.exec_driver_sql("PRAGMA integrity_check").scalar()
            if wrong != "ok":
                raise Refused(f"{path}: damaged: {str(wrong).splitlines()[0]}")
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
    return Verified(version, revision, rows, path.stat().st_size, digest(path), from_postgres=sealed)


def keep_record(tx: Tx, verified: Verified, where: str) -> None:
    """Record a backup as the newest one."""
    meta.put(tx, NAME, record_of(verified, where, tx.now))


def record_of(verified: Verified, where: str, now: float) -> Document:
    """See `last`. `at` is when the backup was verified."""
    return {
        "at": now,
        "revision": verified.revision,
        "size": verified.size,
        "sha256": verified.sha256,
        "where": where,
    }


def last(tx: Tx) -> Document | None:
    """The newest backup: `at` (unix seconds), `revision`, `size`, `sha256`, `where`."""
    found: Document | None = meta.find(tx, NAME)
    return found


def _schema(connection: Connection, path: Path, schema: Schema) -> str:
    found = find_revision(connection)
    if found is None:
        raise Refused(f"{path}: is not an rmctl database")
    if found not in schema.known:
        raise Refused(f"{path}: has schema {found}, this program knows up to {schema.head}: use the newer rmctl")
    return found


def _count(tx: Tx, rows: TableClause) -> int:
    return int(tx.execute(select(func.count()).select_from(rows)).scalar_one())


def copy(engine: Engine, path: Path) -> None:
    """Copy a database to one file without a log. Readers and the writer are not blocked. Raises Full, OSError."""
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
    """Write the snapshot of a database on PostgreSQL to a new SQLite file. Raises Failed, Refused, OSError."""
    schema = Schema()
    found = find_revision(source)
    if found is None:
        raise Refused("the database has no store of rmctl")
    if found != schema.head:
        raise Refused(f"the database has schema {found}, this program {schema.head}: use the rmctl of its servers")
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
    """The SHA-256 of a backup. Must not be called for a database in use: closing the file would drop its locks."""
    found = hashlib.sha256()
    with path.open("rb") as file:
        while part := file.read(PART_BYTES):
            found.update(part)
    return found.hexdigest()


def sync(path: Path) -> None:
    """Flush a file and its directory entry to the disk."""
    for name, flags in ((path, os.O_RDONLY), (path.parent, os.O_RDONLY | os.O_DIRECTORY)):
        handle = os.open(name, flags | os.O_CLOEXEC)
        try:
            os.fsync(handle)
        finally:
            os.close(handle)


def _size(source: Any) -> int:
    pages, size = (int(source.execute(f"PRAGMA {name}").fetchone()[0]) for name in ("page_count", "page_size"))
    return pages * size
