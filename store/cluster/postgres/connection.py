"""Transactions on PostgreSQL: one writer at a time among all servers, and the flush after the lock."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import psycopg
import structlog
from psycopg.errors import LockNotAvailable
from sqlalchemy import Engine

from rmctl.store.cluster.clock import DatabaseClock
from rmctl.store.cluster.postgres.engine import LOCK, SNAPSHOT, WRITE
from rmctl.store.cluster.writer import SharedConnection

log = structlog.get_logger("rmctl.store")
CHANNEL = "rmctl"
STALLED_SECONDS = 5
"""A server that holds the lock and sends nothing for this long loses its transaction, if another one waits."""
TAKE_LOCK = f"""
{WRITE}; SET LOCAL synchronous_commit = off; SET LOCAL lock_timeout = '1s';
SELECT extract(epoch FROM clock_timestamp())::float8 FROM pg_advisory_xact_lock({LOCK})
"""  # noqa: S608 (constants)
END_STALLED = """
SELECT pid, pg_terminate_backend(pid) FROM pg_locks JOIN pg_stat_activity USING (pid)
WHERE locktype = 'advisory' AND granted AND (classid::bigint << 32 | objid::bigint) = %s
AND datname = current_database() AND wait_event_type = 'Client'
AND state_change < clock_timestamp() - make_interval(secs => %s)
"""
FLUSH = "SELECT (SELECT coalesce(max(number), 0) FROM commits), pg_logical_emit_message(true, 'rmctl', '')"
"""A synchronous commit. The log is written in order, so every commit that it sees is durable after it."""


class PostgresConnection(SharedConnection):
    """Connects again at the beginning of a transaction if the database has ended the connection."""

    def __init__(self, engine: Engine, clock: DatabaseClock, flushed: Callable[[int], None], server: str) -> None:
        """`flushed` is called with the number of a commit that is durable."""
        super().__init__(engine.connect(), server)
        self._engine = engine
        self._clock = clock
        self._flushed = flushed
        self._writing = False

    def begin(self, *, writing: bool) -> None:
        self._writing = writing
        try:
            self._begin()
        except psycopg.OperationalError:
            if not self.driver.closed:
                raise
            self.close()
            super().__init__(self._engine.connect(), self.server)
            self._begin()

    def _begin(self) -> None:
        if not self._writing:
            self.driver.execute(SNAPSHOT)
            return
        while True:
            try:
                self._clock.adjust(self._take_lock)
            except LockNotAvailable:
                self.driver.execute("COMMIT")  # of a failed transaction, which rolls it back
                for pid, _ in self.driver.execute(END_STALLED, (LOCK, STALLED_SECONDS)):
                    log.warning("ended the connection of a stalled server that held the write lock", backend=pid)
            else:
                return

    def _take_lock(self) -> float:
        """Returns the time of the database."""
        cursor = self.driver.execute(TAKE_LOCK)
        while cursor.nextset():
            pass
        return float(cursor.fetchone()[0])

    def rollback(self) -> None:
        """A snapshot is committed instead, since the driver drops its prepared statements at a rollback."""
        self.buffer.reset()
        with suppress(*self.errors):  # a lost connection has no transaction
            if self.in_transaction:
                self.driver.execute("ROLLBACK" if self._writing else "COMMIT")
            self._reset_sqlalchemy()

    def has_written(self) -> bool:
        return self.driver.execute("SELECT pg_current_xact_id_if_assigned()").fetchone()[0] is not None

    def announce(self) -> None:
        self.driver.execute("SELECT pg_notify(%s, %s)", (CHANNEL, self.server))

    def flush(self) -> None:
        self._flushed(self.driver.execute(FLUSH).fetchone()[0])

    def close(self) -> None:
        if not self.connection.closed:
            self.connection.invalidate()
            self.connection.close()
