"""The schema of the database: created, migrated, and refused if it is newer than this program."""

from __future__ import annotations

import shlex
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from sqlalchemy import Connection, Engine, insert, inspect, select
from sqlalchemy.exc import DatabaseError

from rmctl.store.db.tables import meta
from rmctl.store.environment import Environment
from rmctl.store.errors import Newer, Refused

LOG_FLAG = 18
"""The byte of a database file that is 2 if SQLite writes to it through a write-ahead log."""


class Schema:
    """The migrations of a program, by default of this one. `known` are their revisions, `head` is the newest.

    The name of a migration's file begins with its revision. Alembic is slow to import, and most starts do not need it.
    """

    def __init__(self, migrations: Path | None = None, migrated: Callable[[], None] | None = None) -> None:
        self._migrations = migrations or _own_migrations()
        self._migrated = migrated
        self.known = frozenset(path.name.partition("_")[0] for path in self._migrations.glob("versions/[0-9]*_*.py"))
        self.head = max(self.known)

    def check(self, path: Path, store: str = "") -> None:
        """Raises Newer for a newer schema, and Refused for a file that is damaged or not a database. Never writes.

        An empty or missing file is a new store, unless `store` is the id of a store that the folder held before.
        """
        if not path.exists() or path.stat().st_size == 0:
            if store:
                raise Refused(
                    f"{path} is empty, though this folder holds store {store}: put a backup in its place, "
                    "add --store if it is on PostgreSQL, "
                    f"or remove {path.with_name('lock')} to start with a new store"
                )
            return
        try:
            with closing(_open_read_only(path)) as file:
                (health,) = file.execute("PRAGMA quick_check(1)").fetchone()
                if health != "ok":
                    raise Refused(f"{path} is damaged: {health}: restore a backup with rmctl restore")
                versioned = file.execute("SELECT 1 FROM sqlite_master WHERE name = 'alembic_version'").fetchone()
                row = file.execute("SELECT version_num FROM alembic_version").fetchone() if versioned else None
        except sqlite3.DatabaseError as error:
            raise Refused(f"{path} cannot be read: {error}: restore a backup with rmctl restore") from error
        if row is not None and row[0] not in self.known:
            raise Newer(row[0], self.head)

    def prepare(self, engine: Engine, environment: Environment, *, keep: Callable[[str], object] | None = None) -> str:
        """Create or migrate the schema, and return the id of the store. Raises Refused.

        Before a migration, `keep` is called with the older revision. A process that dies in a migration leaves the old
        schema.
        """
        try:
            with engine.connect() as connection:
                with connection.begin():
                    found = find_revision(connection)
                if found is not None and found != self.head and keep is not None:
                    keep(found)
                if found != self.head:
                    self.migrate(connection)
                with connection.begin():
                    return ensure_store_id(connection, environment)
        except (DatabaseError, sqlite3.DatabaseError) as error:
            raise Refused(f"the database cannot be read: {getattr(error, 'orig', error)}") from error

    def migrate(self, connection: Connection) -> None:
        from alembic import command
        from alembic.config import Config

        config = Config(attributes={"connection": connection, "migrated": self._migrated})
        config.set_main_option("script_location", str(self._migrations).replace("%", "%%"))
        command.upgrade(config, "head")

    def stamp(self, connection: Connection) -> None:
        """Record that the tables are those of the newest revision."""
        from alembic.migration import MigrationContext
        from alembic.script import ScriptDirectory

        MigrationContext.configure(connection).stamp(ScriptDirectory(self._migrations), self.head)


def find_revision(connection: Connection) -> str | None:
    if not inspect(connection).has_table("alembic_version"):
        return None
    found: str | None = connection.exec_driver_sql("SELECT version_num FROM alembic_version").scalar()
    return found


def check_revision(path: Path, recorded: int) -> int:
    """The newest revision in a database file that no server uses. Raises Refused if it is older than `recorded`.

    A file that does not use a write-ahead log is a backup that somebody has put in its place: it may be older.
    """
    if not path.exists() or path.stat().st_size == 0:
        return 0
    with path.open("rb") as file:
        uses_log = file.read(LOG_FLAG + 1)[LOG_FLAG:] == b"\x02"
    with closing(_open_read_only(path)) as connection:
        filled = connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'changes'").fetchone()
        newest = connection.execute("SELECT max(revision) FROM changes").fetchone()[0] or 0 if filled else 0
    if uses_log and newest < recorded:
        restore = shlex.join(["rmctl", "restore", str(path), "--replace", "--data", str(path.parent)])
        raise Refused(
            f"{path} has lost its newest changes: it ends at revision {newest}, but revision {recorded} was stored. "
            f"They were in {path.name}-wal: put that file back, or restore a backup. "
            f"To continue without them: {restore}"
        )
    return int(newest)


def prepare(engine: Engine, environment: Environment) -> None:
    """Create this program's schema in a database without backups: one in memory, or of a test."""
    Schema().prepare(engine, environment)


def find_store_id(connection: Connection) -> str | None:
    return connection.execute(select(meta.c.value).where(meta.c.name == "store")).scalar_one_or_none()


def ensure_store_id(connection: Connection, environment: Environment) -> str:
    found = find_store_id(connection)
    if found is None:
        found = environment.uuid()
        connection.execute(insert(meta).values(name="store", value=found))
    return str(found)


def _open_read_only(path: Path) -> sqlite3.Connection:
    """A connection that never writes, and creates no files if the log is empty. The caller holds the folder's lock."""
    log_file = path.with_name(f"{path.name}-wal")
    mode = "mode=ro" if log_file.exists() and log_file.stat().st_size else "immutable=1"
    return sqlite3.connect(f"{path.absolute().as_uri()}?{mode}", uri=True)


def _own_migrations() -> Path:
    return Path(__file__).resolve().parents[2] / "migrations"
