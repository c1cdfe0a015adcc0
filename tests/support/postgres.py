"""Runs a PostgreSQL server for tests, on a socket in a temporary directory."""

from __future__ import annotations

import atexit
import itertools
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import psutil
import psycopg

from rmctl.controllers.registry import WATCHES
from rmctl.store.cluster.clock import DatabaseClock
from rmctl.store.cluster.postgres import schema
from rmctl.store.cluster.postgres.engine import open_engine
from rmctl.store.cluster.postgres.store import Limits, PostgresStore
from rmctl.store.db.schema import Schema
from rmctl.store.db.tables import metadata
from rmctl.store.environment import Environment
from tests.support.waiting import until

USER = "nobody" if os.geteuid() == 0 else None
"""PostgreSQL refuses to run as root."""
DEFAULT_LIMITS = Limits()


def programs() -> Path:
    initdb = max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None) or shutil.which("initdb")
    assert initdb, "these tests need PostgreSQL: install it, or add initdb's directory to PATH"
    return Path(initdb).resolve().parent


class Postgres:
    """`settings` are postgresql.conf lines. The locale deliberately sorts strings differently from SQLite."""

    def __init__(self, *settings: str, replica_of: Postgres | None = None) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="rmctl-pg-"))
        self._numbers = itertools.count()
        if USER:
            shutil.chown(self.directory, USER)
        if replica_of is None:
            locale = ("--locale=C", "--locale-provider=icu", "--icu-locale=en")
            self._run("initdb", "-U", "rmctl", "-A", "trust", "-E", "UTF8", "--no-sync", *locale)
        else:
            source = ("-h", str(replica_of.directory), "-U", "rmctl")
            self._run("pg_basebackup", *source, "--write-recovery-conf", "--checkpoint=fast", "--no-sync")
        with (self.directory / "data" / "postgresql.conf").open("a") as file:
            lines = ("", "listen_addresses = ''", f"unix_socket_directories = '{self.directory}'", *settings)
            file.write("\n".join(lines))
        self.start()

    def _run(self, program: str, *args: str) -> None:
        command = [programs() / program, "-D", "data", *args]
        result = subprocess.run(command, user=USER, cwd=self.directory, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stderr

    def start(self) -> None:
        self._run("pg_ctl", "start", "-l", "log")

    def crash(self) -> None:
        """Stop immediately, losing any unflushed commits."""
        self._run("pg_ctl", "stop", "-m", "immediate")

    def promote(self) -> None:
        self._run("pg_ctl", "promote")

    def configure(self, name: str, value: str) -> None:
        query(self.url(), f"ALTER SYSTEM SET {name} = '{value}'")
        self._run("pg_ctl", "reload")
        until(lambda: query(self.url(), f"SHOW {name}") == [(value,)])

    def close(self) -> None:
        if (self.directory / "data" / "postmaster.pid").exists():
            self.crash()
        shutil.rmtree(self.directory)

    def url(self, database: str = "postgres") -> str:
        return f"postgresql://rmctl@/{database}?host={self.directory}"

    def create(self) -> str:
        """Create an empty database, and return its URL."""
        name = f"fleet{next(self._numbers)}"
        query(self.url(), f"CREATE DATABASE {name}")
        return self.url(name)


def query(url: str, sql: str) -> list[tuple]:
    with psycopg.connect(url, autocommit=True) as connection:
        cursor = connection.execute(sql)
        return cursor.fetchall() if cursor.description else []


def end_connections(url: str) -> None:
    others = "datname = current_database() AND pid <> pg_backend_pid()"
    query(url, f"SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE {others}")


@contextmanager
def refusing_connections(url: str) -> Iterator[None]:
    """Simulate an outage of one database on the shared server."""
    admin, [(name,)] = shared().url(), query(url, "SELECT current_database()")
    query(admin, f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
    query(admin, f"SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE datname = '{name}'")
    try:
        yield
    finally:
        query(admin, f"ALTER DATABASE {name} ALLOW_CONNECTIONS true")


@cache
def shared() -> Postgres:
    """The server shared by all tests in this process. Tests must not stop it."""
    return Postgres("fsync = off")


@atexit.register
def close_shared() -> None:
    if shared.cache_info().currsize:
        shared().close()
        shared.cache_clear()


def create_with_tables() -> str:
    url = shared().create()
    with open_engine(url).begin() as connection:
        schema.prepare(connection, Schema())
    return url


_with_tables = cache(create_with_tables)


def emptied(url: str = "") -> str:
    """The URL of a database with empty tables. Reusing one database is faster than creating a new one."""
    url = url or _with_tables()
    deletions = (f"DELETE FROM {table.name}" for table in reversed(metadata.sorted_tables))
    query(url, "; ".join(deletions))
    return url


@cache
def url_of(directory: Path) -> str:
    """A separate database for each data directory."""
    return shared().create()


def open_store(
    url: str, directory: Path, environment: Environment, migrations: Path | None = None, limits: Limits = DEFAULT_LIMITS
) -> PostgresStore:
    """Open a store that uses the environment's clock instead of the database's."""
    return PostgresStore.connect(
        url, directory, environment, WATCHES, DatabaseClock(time.monotonic, 0.0), migrations, limits=limits
    )


if __name__ == "__main__":  # for the docs: prints the URL of a database that lives until process PID exits
    print(shared().create(), flush=True)
    psutil.Process(int(sys.argv[1])).wait()
