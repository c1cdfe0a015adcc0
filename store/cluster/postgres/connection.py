"""PostgreSQL transactions: one writer at a time across all servers, with the WAL flushed after the lock is released."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import psycopg
from sqlalchemy import Engine

from rmctl.store.cluster.clock import DatabaseClock
from rmctl.store.cluster.commits import Position
from rmctl.store.cluster.postgres.driver import LOCK, NO_RESPONSE, LockTimedOut, TimedOut, Unavailable
from rmctl.store.cluster.postgres.engine import SNAPSHOT, WRITE
from rmctl.store.cluster.postgres.hosts import Hosts, find_head
from rmctl.store.cluster.writer import SharedConnection

CHANNEL = "rmctl"
STALLED_SECONDS = 5
"""The idle timeout after which the lock holder's transaction is terminated, if another server is waiting."""
TAKE_LOCK = f"""
{WRITE}; SET LOCAL synchronous_commit = off; SET LOCAL lock_timeout = {{milliseconds}};
SELECT extract(epoch FROM clock_timestamp())::float8 FROM pg_advisory_xact_lock({LOCK})
"""  # noqa: S608 (constants)
FLUSH = "SELECT (SELECT coalesce(max(number), 0) FROM commits), pg_logical_emit_message(true, 'rmctl', '')"
"""Forces a synchronous commit. The WAL is written in order, so every commit visible to it is durable afterwards."""
UNCONFIRMED = "a commit was not confirmed within {seconds:g} s; if there is a synchronous replica, it may be down"


class PostgresConnection(SharedConnection):
    """A connection that reconnects at the start of a transaction if the database has closed it."""

    def __init__(
        self,
        engine: Engine,
        hosts: Hosts,
        clock: DatabaseClock,
        server: str,
        *,
        flushed: Callable[[int], None],
        timed_out: Callable[[Unavailable], None] | None = None,
    ) -> None:
        """`flushed` is called with the number of a commit once that commit is durable.

        `timed_out` is called after a missed deadline. It is only set on the writer's connection.
        """
        super().__init__(engine.connect(), server)
        self.driver.on_timeout = timed_out
        self._engine = engine
        self._hosts = hosts
        self._clock = clock
        self._flushed = flushed
        self._timed_out = timed_out
        self._writing = False
        lock_seconds = min(1.0, hosts.timeout_seconds / 2)
        self._take_lock_sql = TAKE_LOCK.format(milliseconds=round(1000 * lock_seconds))

    def begin(self, *, writing: bool) -> None:
        self._writing = writing
        try:
            self._begin()
        except psycopg.OperationalError as error:
            if not self.driver.closed or isinstance(error, TimedOut):
                raise
            self._reconnect()
            self._begin()

    def begin_verified(self, known: Position) -> int:
        """Begin a snapshot that includes the commit `known`, and return the number of the snapshot's last commit.

        Switches to another host if necessary.
        """
        for _ in range(2):
            self.begin(writing=False)
            head = find_head(self.driver, known)
            if head is not None:
                return head
            self.close()
        raise Unavailable("it is missing commits that this server has seen")

    def _reconnect(self) -> None:
        self.close()
        if self._timed_out is not None:  # the writer chooses the host, and readers follow
            self._hosts.reconsider()
        try:
            super().__init__(self._engine.connect(), self.server)
        except self.errors as error:
            self._report(getattr(error, "orig", error))
            raise
        self.driver.on_timeout = self._timed_out

    def _report(self, error: Any) -> None:
        if self._timed_out is not None and isinstance(error, TimedOut | LockTimedOut):
            self._timed_out(error)

    def _begin(self) -> None:
        if not self._writing:
            self.driver.execute(SNAPSHOT)
            return
        try:
            self.driver.wait_for_lock(
                lambda: self._clock.adjust(self._take_lock),
                seconds=self._hosts.timeout_seconds,
                stalled_seconds=STALLED_SECONDS,
            )
        except LockTimedOut as error:
            self._report(error)
            raise

    def _take_lock(self) -> float:
        """Acquire the write lock, and return the database's current time."""
        cursor = self.driver.execute(self._take_lock_sql)
        while cursor.nextset():
            pass
        return float(cursor.fetchone()[0])

    def rollback(self) -> None:
        """Roll back a write, but commit a snapshot, because psycopg drops its prepared statements on rollback."""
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
        self.driver.timeout_message = UNCONFIRMED
        try:
            self._flushed(self.driver.execute(FLUSH).fetchone()[0])
        finally:
            self.driver.timeout_message = NO_RESPONSE

    def close(self) -> None:
        if not self.connection.closed:
            self.connection.invalidate()
            self.connection.close()
