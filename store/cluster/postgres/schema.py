"""Creates and migrates the schema on PostgreSQL, under the write lock: of servers that start together one does it."""

from __future__ import annotations

from sqlalchemy import Connection, extract, func, inspect, select

from rmctl.store.cluster.postgres.dialect import FUNCTIONS
from rmctl.store.cluster.servers import LEASE_SECONDS
from rmctl.store.db.schema import Schema, find_revision
from rmctl.store.db.tables import metadata, servers
from rmctl.store.errors import Newer, Refused

OLDEST_VERSION = 14


def prepare(connection: Connection, schema: Schema) -> None:
    """Bring the database to the schema of this program, in the open transaction. Raises Refused."""
    found = find_revision(connection)
    if found is None:
        _create(connection, schema)
    elif found not in schema.known:
        raise Newer(found, schema.head)
    elif found != schema.head:
        refuse_running_servers(connection, f"migrate schema {found} to {schema.head}")
        schema.migrate(connection)


def refuse_running_servers(connection: Connection, purpose: str) -> None:
    recent = servers.c.renewed_at > extract("epoch", func.clock_timestamp()) - LEASE_SECONDS
    names = connection.execute(select(servers.c.name).where(recent).order_by(servers.c.name)).scalars().all()
    if names:
        raise Refused(f"cannot {purpose} while servers use the database: stop {', '.join(names)} first")


def _create(connection: Connection, schema: Schema) -> None:
    """The tables as they are today: the earlier migrations are for SQLite alone."""
    version = int((connection.dialect.server_version_info or (0,))[0])
    if version < OLDEST_VERSION:
        raise Refused(f"PostgreSQL {version} is too old: use {OLDEST_VERSION} or newer")
    encoding = connection.exec_driver_sql("SHOW server_encoding").scalar_one()
    if encoding != "UTF8":
        raise Refused(f"the database has the encoding {encoding}: create one with `createdb -E UTF8 -T template0`")
    if tables := sorted(inspect(connection).get_table_names()):
        raise Refused(f"the database has tables of another program, such as {tables[0]}: use an empty one")
    connection.exec_driver_sql(FUNCTIONS)
    metadata.create_all(connection, checkfirst=False)
    schema.stamp(connection)
