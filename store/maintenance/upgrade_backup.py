"""Pre-migration backups, which allow an upgrade to be rolled back."""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from pathlib import Path

import structlog
from sqlalchemy import Engine
from sqlalchemy.exc import DatabaseError

from rmctl.store.db.schema import Schema
from rmctl.store.errors import Refused, StoreError
from rmctl.store.maintenance import backups

log = structlog.get_logger("rmctl.store")
RETAINED_BACKUPS = 2
"""Backups retained per schema revision. Each retry of an interrupted migration creates another."""


def create(engine: Engine, directory: Path, revision: str, schema: Schema, now: float) -> Path:
    """Back up the database before migrating it, and log the path. Raises Refused if that fails."""
    path = directory / backups.DIRECTORY / f"schema-{revision}-{int(now)}.db"
    staged = path.with_name(path.name + ".new")
    try:
        path.parent.mkdir(mode=0o700, exist_ok=True)
        staged.unlink(missing_ok=True)
        verified = backups.make(engine, staged, schema)
        staged.replace(path)
        backups.sync(path)
    except (OSError, StoreError, DatabaseError, sqlite3.Error) as error:
        with suppress(OSError):
            staged.unlink()
        message = f"cannot migrate the database from schema {revision} to {schema.head}, because the backup failed"
        raise Refused(f"{message}: {error}") from error
    for old in _of_schema(path.parent, revision)[RETAINED_BACKUPS:]:
        old.unlink()
    rows = verified.rows["resources"]
    log.warning("migrating the database", schema=revision, to=schema.head, backup=str(path), resources=rows)
    return path


def newest(directory: Path, schema: Schema) -> Path | None:
    """Return the newest backup in a data directory whose schema this release supports."""
    backup_directory = directory / backups.DIRECTORY
    candidates = [path for revision in schema.known for path in _of_schema(backup_directory, revision)[:1]]
    return max(candidates, key=_created_at, default=None)


def _of_schema(backup_directory: Path, revision: str) -> list[Path]:
    """Return the backups of one schema revision, newest first."""
    return sorted(backup_directory.glob(f"schema-{revision}-*.db"), key=_created_at, reverse=True)


def _created_at(path: Path) -> int:
    return int(path.stem.rpartition("-")[2])
