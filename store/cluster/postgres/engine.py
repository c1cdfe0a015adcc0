"""Connects to PostgreSQL with a driver that takes and returns values as that of SQLite does."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

import psycopg
from psycopg.abc import Buffer
from psycopg.adapt import Dumper, Loader
from psycopg.conninfo import conninfo_to_dict
from psycopg.pq import TransactionStatus
from sqlalchemy import Engine, create_engine, event
from sqlalchemy.dialects import registry
from sqlalchemy.pool import NullPool

from rmctl.store.errors import Refused

LOCK = int.from_bytes(b"rmctl", "big")
"""The advisory lock that every write transaction holds."""
SNAPSHOT = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"
WRITE = "BEGIN ISOLATION LEVEL READ COMMITTED"
DEFAULTS = {
    "application_name": "rmctl",
    "connect_timeout": "5",
    "keepalives_idle": "5",
    "keepalives_interval": "2",
    "keepalives_count": "3",
    "tcp_user_timeout": "15000",
    "target_session_attrs": "read-write",
}
"""Unless the URL says otherwise: a database that does not answer is noticed within seconds."""
SESSION = """
SET jit = off; SET enable_seqscan = off; SET standard_conforming_strings = on; SET client_encoding = 'UTF8';
SELECT set_config('synchronous_commit', 'on', false) WHERE current_setting('synchronous_commit') = 'off'
"""
"""Plans that are made while a table is empty must still use its index once it has grown."""

registry.register("postgresql.rmctl", "rmctl.store.cluster.postgres.dialect", "Dialect")


class Driver(psycopg.Connection[Any]):
    @property
    def in_transaction(self) -> bool:
        return self.pgconn.transaction_status in (TransactionStatus.INTRANS, TransactionStatus.INERROR)

    def executemany(self, sql: str, rows: Iterable[Sequence[Any]]) -> psycopg.Cursor[Any]:
        listed = list(rows)
        if len(listed) == 1:  # a pipeline would cost more than it saves
            return self.execute(sql, listed[0])
        cursor = self.cursor()
        cursor.executemany(sql, listed)
        return cursor


class TextDumper(Dumper):
    """PostgreSQL refuses null characters. JSON escapes them, so only messages can have one."""

    def dump(self, obj: str) -> bytes:
        return obj.replace("\0", "\ufffd").encode()


class SumLoader(Loader):
    """Sums of integers are integers, not decimals."""

    def load(self, data: Buffer) -> float:
        text = bytes(data)
        return float(text) if b"." in text else int(text)


def parameters_of(url: str) -> dict[str, Any]:
    """Raises Refused, without the URL: it may have a password."""
    user, _, _ = url.partition("://")[2].partition("?")[0].rpartition("@")
    if not set(user) & {"@", "/"}:  # else a part of the password would be taken for the host, and printed
        with suppress(psycopg.ProgrammingError):
            return {**DEFAULTS, **conninfo_to_dict(url)}
    raise Refused(
        "the URL of the store cannot be read: expected postgresql://USER@HOST:PORT/DATABASE; "
        "in a password write @ as %40, / as %2F and % as %25, or put it in ~/.pgpass"
    )


def describe(url: str) -> str:
    """The URL without user, password and options."""
    given = parameters_of(url)
    host = ":".join(str(given[part]) for part in ("host", "port") if part in given)
    name = given.get("dbname", "")
    return f"postgresql:///{name}?host={host}" if host.startswith("/") else f"postgresql://{host}/{name}"


def connect(url: str) -> Driver:
    """A connection that begins no transaction by itself."""
    driver = Driver.connect(autocommit=True, prepare_threshold=2, **parameters_of(url))
    driver.prepared_max = 500
    driver.adapters.register_dumper(str, TextDumper)
    driver.adapters.register_loader("numeric", SumLoader)
    driver.execute(SESSION)
    return driver


def open_engine(url: str) -> Engine:
    """As on SQLite, a transaction takes the write lock unless its connection has the execution option `rm_read`."""
    engine = create_engine(
        "postgresql+rmctl://",
        creator=lambda: connect(url),
        poolclass=NullPool,
        paramstyle="format",
        use_native_hstore=False,
        hide_parameters=True,
    )

    @event.listens_for(engine, "begin")
    def _begin(connection: Any) -> None:
        driver = connection.connection.dbapi_connection
        if not driver.in_transaction:
            reading = connection.get_execution_options().get("rm_read", False)
            driver.execute(SNAPSHOT if reading else f"{WRITE}; SELECT pg_advisory_xact_lock({LOCK})")

    return engine
