"""Creates and migrates the PostgreSQL schema under the write lock, so that concurrent server starts are safe."""

from __future__ import annotations

from sqlalchemy import Connection, extract, func, inspect, select

from rmctl.store.cluster.postgres.dialect import FUNCTIONS
from rmctl.store.cluster.servers import LEASE_SECONDS
from rmctl.store.db.schema import Schema, find_revision
from rmctl.store.db.tables import servers
from rmctl.store.errors import Newer, Refused

MIN_POSTGRES_VERSION = 14


def prepare(connection: Connection, schema: Schema) -> None:
    """Create or migrate the schema in the open transaction. Raises Refused."""
    revision = find_revision(connection)
    if revision is None:
        _create(connection, schema)
    elif revision not in schema.known:
        raise Newer(revision, schema.head)
    elif revision != schema.head:
        check_no_running_servers(connection, f"migrate schema {revision} to {schema.head}")
        schema.migrate(connection)


def check_no_running_servers(connection: Connection, purpose: str) -> None:
    recent = servers.c.renewed_at > extract("epoch", func.clock_timestamp()) - LEASE_SECONDS
    names = connection.execute(select(servers.c.name).where(recent).order_by(servers.c.name)).scalars().all()
    if names:
        raise Refused(f"cannot {purpose} while servers are using the database: stop {', '.join(names)} first")


def _create(connection: Connection, schema: Schema) -> None:
    version = int((connection.dialect.server_version_info or (0,))[0])
    if version < MIN_POSTGRES_VERSION:
        raise Refused(f"PostgreSQL {version} is too old: use {MIN_POSTGRES_VERSION} or newer")
    encoding = connection.exec_driver_sql("SHOW server_encoding").scalar_one()
    if encoding != "UTF8":
        raise Refused(
            f"the database encoding is {encoding}, not UTF8: create a database with `createdb -E UTF8 -T template0`"
        )
    if tables := sorted(inspect(connection).get_table_names()):
        raise Refused(f"the database contains another program's tables, such as {tables[0]}: use an empty database")
    connection.exec_driver_sql(FUNCTIONS)
    schema.create(connection)
