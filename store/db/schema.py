"""Creates and migrates the database schema, and rejects a schema that is newer than this release."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from sqlalchemy import (
    Column,
    Connection,
    Engine,
    Index,
    MetaData,
    PrimaryKeyConstraint,
    String,
    Table,
    insert,
    inspect,
    select,
)
from sqlalchemy.exc import DatabaseError
from sqlalchemy.schema import CreateTable

from rmctl.resources.commands import command
from rmctl.store.db.tables import meta, metadata
from rmctl.store.environment import Environment
from rmctl.store.errors import Newer, Refused

WAL_FLAG_OFFSET = 18
"""Offset of the database header byte that is 2 in WAL mode."""
ALEMBIC_VERSION = Table(
    "alembic_version",
    MetaData(),
    Column("version_num", String(32), nullable=False),
    PrimaryKeyConstraint("version_num", name="alembic_version_pkc"),
)


class Schema:
    """A set of migrations, by default this release's. `known` holds their revisions, and `head` is the newest.

    Revisions are read from the file names, because Alembic is slow to import and most startups do not need it.
    """

    def __init__(self, migrations: Path | None = None, migrated: Callable[[], None] | None = None) -> None:
        self._migrations = migrations or _own_migrations()
        self._migrated = migrated
        self.known = frozenset(path.name.partition("_")[0] for path in self._migrations.glob("versions/[0-9]*_*.py"))
        self.head = max(self.known)

    def check(self, path: Path, store: str = "") -> None:
        """Check the file without writing to it. Raises Newer for a newer schema, and Refused for a damaged file.

        An empty or missing file is treated as a new store. If the directory previously held a store, pass its ID as
        `store`, and such a file is rejected instead.
        """
        if not path.exists() or path.stat().st_size == 0:
            if store:
                raise Refused(
                    f"{path} is empty, but this directory belongs to store {store}: replace it with a backup, "
                    "add --store if the store is on PostgreSQL, "
                    f"or remove {path.with_name('lock')} to start with a new store"
                )
            return
        try:
            with closing(open_read_only(path)) as file:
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
        """Create or migrate the schema, and return the store's ID. Raises Refused.

        `keep` is called with the old revision before a migration. If the process dies while migrating, the old schema
        remains intact.
        """
        try:
            with engine.connect() as connection:
                with connection.begin():
                    revision = find_revision(connection)
                    if revision is None and self._migrations == _own_migrations():
                        self.create(connection)
                        revision = self.head
                if revision is not None and revision != self.head and keep is not None:
                    keep(revision)
                if revision != self.head:
                    self._migrate_or_refuse(connection, revision)
                with connection.begin():
                    return ensure_store_id(connection, environment)
        except (DatabaseError, sqlite3.DatabaseError) as error:
            raise Refused(f"the database cannot be read: {getattr(error, 'orig', error)}") from error

    def _migrate_or_refuse(self, connection: Connection, revision: str | None) -> None:
        try:
            self.migrate(connection)
        except (DatabaseError, sqlite3.DatabaseError) as error:
            raise Refused(
                f"the migration from schema {revision} to {self.head} failed: {getattr(error, 'orig', error)}; "
                "it was rolled back, so the previous release still works"
            ) from error

    def migrate(self, connection: Connection) -> None:
        from alembic import command
        from alembic.config import Config

        config = Config(attributes={"connection": connection, "migrated": self._migrated})
        config.set_main_option("script_location", str(self._migrations).replace("%", "%%"))
        command.upgrade(config, "head")

    def create(self, connection: Connection) -> None:
        """Create the current tables in the open transaction. That takes a tenth of the time of all migrations."""
        for table in metadata.sorted_tables:
            connection.execute(CreateTable(table))
            for index in sorted(table.indexes, key=_creation_order):
                index.create(connection)
        ALEMBIC_VERSION.create(connection)
        connection.execute(insert(ALEMBIC_VERSION).values(version_num=self.head))
        if self._migrated is not None:
            self._migrated()


def _creation_order(index: Index) -> tuple[bool, str]:
    """Put partial indexes last, because SQLite prefers the newest of several equally good indexes."""
    return index.dialect_options["sqlite"]["where"] is not None, str(index.name)


def find_revision(connection: Connection) -> str | None:
    if not inspect(connection).has_table("alembic_version"):
        return None
    revision: str | None = connection.exec_driver_sql("SELECT version_num FROM alembic_version").scalar()
    return revision


def check_revision(path: Path, recorded: int) -> int:
    """Return the newest revision in an offline database file. Raises Refused if it is older than `recorded`.

    A file that is not in WAL mode is a backup that an operator has copied into place, so it may be older.
    """
    if not path.exists() or path.stat().st_size == 0:
        return 0
    with path.open("rb") as file:
        uses_wal = file.read(WAL_FLAG_OFFSET + 1)[WAL_FLAG_OFFSET:] == b"\x02"
    with closing(open_read_only(path)) as connection:
        has_changes = connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'changes'").fetchone()
        newest = connection.execute("SELECT max(revision) FROM changes").fetchone()[0] or 0 if has_changes else 0
    if uses_wal and newest < recorded:
        restore = command("restore", str(path), "--replace", "--data", str(path.parent))
        raise Refused(
            f"{path} has lost its latest changes: it ends at revision {newest}, but revision {recorded} was stored. "
            f"They were in {path.name}-wal: put that file back, or restore a backup. "
            f"To continue without them: {restore}"
        )
    return int(newest)


def prepare(engine: Engine, environment: Environment) -> None:
    """Create the schema without taking a backup, for in-memory and test databases."""
    Schema().prepare(engine, environment)


def find_store_id(connection: Connection) -> str | None:
    return connection.execute(select(meta.c.value).where(meta.c.name == "store")).scalar_one_or_none()


def ensure_store_id(connection: Connection, environment: Environment) -> str:
    store_id = find_store_id(connection)
    if store_id is None:
        store_id = environment.uuid()
        connection.execute(insert(meta).values(name="store", value=store_id))
    return str(store_id)


def open_read_only(path: Path) -> sqlite3.Connection:
    """Open read-only, without creating any files if the WAL is empty.

    Without the directory lock, keep the read short: it is not isolated from a server that starts to write meanwhile.
    """
    log_file = path.with_name(f"{path.name}-wal")
    mode = "mode=ro" if log_file.exists() and log_file.stat().st_size else "immutable=1"
    return sqlite3.connect(f"{path.absolute().as_uri()}?{mode}", uri=True)


def _own_migrations() -> Path:
    return Path(__file__).resolve().parents[2] / "migrations"
