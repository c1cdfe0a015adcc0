"""Runs an `alembic` command on the server's store.

Only `upgrade` gets a connection that can write.
"""

# psycopg is optional, so the PostgreSQL modules are imported on demand.
# ruff: noqa: PLC0415

from __future__ import annotations

import sqlite3
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from alembic import context
from alembic.operations.ops import MigrationScript
from sqlalchemy import Connection, NullPool, create_engine
from sqlalchemy.exc import DatabaseError

from rmctl.cli.client.transport.address import data_directory
from rmctl.cli.server import logging as server_log
from rmctl.cli.server import settings as server_settings
from rmctl.cli.server.store_url import SCHEMES, store_problem
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.validation import Invalid
from rmctl.store.db.engine import DATABASE, READ
from rmctl.store.db.schema import Schema, find_revision, open_read_only
from rmctl.store.db.tables import metadata
from rmctl.store.errors import Newer, Owned, Refused, StoreError
from rmctl.store.store import open_database

Location = Path | str
"""A SQLite file, or a PostgreSQL URL."""
SQLITE = "sqlite:///"
UNSUPPORTED = {
    "downgrade": "restore the backup from before the upgrade with `rmctl restore`",
    "stamp": "the recorded revision must match the tables, so use `alembic upgrade head`",
}


class NoStore(Refused):
    def __init__(self, location: Location) -> None:
        super().__init__(f"there is no store at {location}: create it with `rmctl server`, or pass -x url=URL")


class CommandSchema(Schema):
    """Migrates in the running command's Alembic environment, because environments cannot be nested."""

    def migrate(self, connection: Connection) -> None:
        """Do the command's work, which for any command but `upgrade` applies no revision."""
        context.configure(
            connection=connection,
            target_metadata=metadata,
            transactional_ddl=True,
            process_revision_directives=self._number_revision,
        )
        with context.begin_transaction():
            context.run_migrations()

    def _number_revision(self, _context: object, _revision: object, scripts: list[MigrationScript]) -> None:
        """The server finds the head by file name, so Alembic's random IDs would not work."""
        if getattr(context.config.cmd_opts, "rev_id", None) is None:
            scripts[0].rev_id = f"{int(self.head) + 1:04}"


def run_command() -> None:
    """Run the current command, or exit 1 with a one-line error."""
    try:
        _run(CommandSchema(Path(context.script.dir).resolve()))
    except Owned as error:
        sys.exit(f"alembic: error: {error}: stop it with `rmctl server stop`")
    except (StoreError, Invalid, OSError) as error:
        sys.exit(f"alembic: error: {error}")


def _run(schema: Schema) -> None:
    options = context.config.cmd_opts
    if options is None:
        raise Refused('a program that calls Alembic must set config.attributes["connection"]')
    command = options.cmd[0].__name__
    if command in UNSUPPORTED:
        raise Refused(f"{command} is not supported: {UNSUPPORTED[command]}")
    if context.is_offline_mode():
        raise Refused("--sql is not supported: a script would bypass the store's lock, so run the command without it")
    if command == "upgrade" and options.revision not in ("head", "heads", schema.head):
        raise Refused(f'cannot upgrade to "{options.revision}": the only target is head ({schema.head})')
    location = _locate_store()
    with _read_only(location) as (connection, name):
        revision = find_revision(connection)
        if revision is None:
            raise NoStore(name)
        if revision not in schema.known:
            raise Newer(revision, schema.head)
        if command != "upgrade":
            schema.migrate(connection)
            return
    if isinstance(location, Path):
        _upgrade_sqlite(location, schema)
    else:
        _upgrade_postgres(location, schema)
    context.config.print_stdout("%s has schema %s", name, schema.head)


def _locate_store() -> Location:
    """A mistyped option is an error, because falling back to the server's store could upgrade the wrong database."""
    url = None
    for argument in context.get_x_argument():
        key, _, url = argument.partition("=")
        if key != "url":
            raise Refused(f'-x "{key.partition(":")[0]}": the only option is url=URL')  # a bare URL may have a password
    if url is None:
        settings = server_settings.read({"data": str(data_directory().absolute())})
        return settings.store or settings.directory / DATABASE
    if url.startswith(SQLITE):
        return Path(url.removeprefix(SQLITE)).absolute()
    if not url.startswith(SCHEMES):
        scheme = url.partition(":")[0].partition("=")[0]
        raise Refused(
            f'-x url: expected {SQLITE}DIRECTORY/{DATABASE} or {SCHEMES[0]}USER@HOST/DATABASE, got "{scheme}"'
        )
    if problem := store_problem(url):
        raise Refused(problem)
    return url


@contextmanager
def _read_only(location: Location) -> Iterator[tuple[Connection, str]]:
    """Yield a connection that takes no lock, and the store's name without any password."""
    if isinstance(location, str):
        from rmctl.store.cluster.postgres.dialect import CatalogStatements
        from rmctl.store.cluster.postgres.engine import describe, open_engine
        from rmctl.store.cluster.postgres.store import database_errors_as_refused

        with database_errors_as_refused(location), open_engine(location).connect() as connection:
            connection.dialect.statement_compiler = CatalogStatements
            yield connection.execution_options(**READ), describe(location)
        return
    if not location.is_file():
        raise NoStore(location)
    engine = create_engine("sqlite://", creator=lambda: open_read_only(location), poolclass=NullPool)
    try:
        with engine.connect() as connection:
            yield connection, str(location)
    except (DatabaseError, sqlite3.DatabaseError) as error:
        raise Refused(f"{location} cannot be read: {getattr(error, 'orig', error)}") from error


def _upgrade_sqlite(path: Path, schema: Schema) -> None:
    if path.name != DATABASE:
        raise Refused(f"{path}: only the {DATABASE} of a data directory can be upgraded; use `rmctl restore` first")
    server_log.configure("text")  # the backup's path is logged
    engine, lock = open_database(path.parent, Threads(), schema)
    engine.dispose()
    lock.release()


def _upgrade_postgres(url: str, schema: Schema) -> None:
    from rmctl.store.cluster.postgres.engine import open_engine
    from rmctl.store.cluster.postgres.schema import check_no_running_servers, prepare
    from rmctl.store.cluster.postgres.store import database_errors_as_refused

    with database_errors_as_refused(url), open_engine(url).begin() as connection:
        check_no_running_servers(connection, "upgrade")
        prepare(connection, schema)
