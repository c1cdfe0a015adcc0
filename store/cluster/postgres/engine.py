"""The SQLAlchemy engine for PostgreSQL."""

from __future__ import annotations

from typing import Any

from sqlalchemy import Engine, create_engine, event
from sqlalchemy.dialects import registry
from sqlalchemy.pool import NullPool

from rmctl.store.cluster.health import TIMEOUT_SECONDS
from rmctl.store.cluster.postgres.driver import LOCK, Driver
from rmctl.store.cluster.postgres.hosts import Hosts
from rmctl.store.cluster.postgres.url import describe

__all__ = ["LOCK", "SNAPSHOT", "WRITE", "describe", "engine_for", "open_engine"]

SNAPSHOT = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"
WRITE = "BEGIN ISOLATION LEVEL READ COMMITTED"
TAKE_LOCK = f"{WRITE}; SET LOCAL lock_timeout = '1s'; SELECT pg_advisory_xact_lock({LOCK}); SET LOCAL lock_timeout = 0"
MAINTENANCE_SECONDS = 600.0
"""The statement timeout for migrations and restores, which may rewrite a whole table."""
MAINTENANCE_STALLED_SECONDS = 30.0
"""Longer than the limit for running servers, because the lock holder may be a server that is migrating the schema."""

registry.register("postgresql.rmctl", "rmctl.store.cluster.postgres.dialect", "Dialect")


def open_engine(url: str) -> Engine:
    """Create an engine for a command that runs without a server. Raises Refused if the URL is invalid."""
    return engine_for(Hosts(url, TIMEOUT_SECONDS))


def engine_for(hosts: Hosts) -> Engine:
    """Create an engine that connects through `hosts`.

    As on SQLite, a transaction takes the write lock unless its connection has the execution option `rm_read`. A
    server's writer and readers bypass this, and begin their transactions directly on the driver.
    """
    engine = create_engine(
        "postgresql+rmctl://",
        creator=hosts.connect,
        poolclass=NullPool,
        paramstyle="format",
        use_native_hstore=False,
        hide_parameters=True,
    )

    @event.listens_for(engine, "begin")
    def _begin(connection: Any) -> None:
        driver: Driver = connection.connection.dbapi_connection
        if driver.in_transaction:
            return
        if connection.get_execution_options().get("rm_read", False):
            driver.execute(SNAPSHOT)
        else:
            driver.timeout_seconds = MAINTENANCE_SECONDS
            driver.wait_for_lock(
                lambda: driver.run_script(TAKE_LOCK),
                seconds=MAINTENANCE_SECONDS,
                stalled_seconds=MAINTENANCE_STALLED_SECONDS,
            )

    return engine
