"""PostgreSQL transactions: one writer at a time across all servers, with the WAL flushed after the lock is released."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

import psycopg
from sqlalchemy import Engine

from rmctl.store.cluster.clock import DatabaseClock
from rmctl.store.cluster.commits import CommitPosition
from rmctl.store.cluster.postgres.driver import LOCK, NO_RESPONSE, LockTimedOut, TimedOut, Unavailable
from rmctl.store.cluster.postgres.engine import SNAPSHOT, WRITE
from rmctl.store.cluster.postgres.hosts import Hosts, find_head
from rmctl.store.cluster.writer import SharedConnection

T = TypeVar("T")
CHANNEL = "rmctl"
STALLED_SECONDS = 5
"""The idle timeout after which the lock holder's transaction is terminated, if another server is waiting."""
CONFIGURE = "SELECT set_config('synchronous_commit', 'off', true), set_config('lock_timeout', %s, true)"
TAKE_LOCK = f"SELECT extract(epoch FROM clock_timestamp())::float8 FROM pg_advisory_xact_lock({LOCK})"  # noqa: S608
LOCK_AWAITED = """
SELECT count(*) FROM pg_locks JOIN pg_database ON database = pg_database.oid
WHERE locktype = 'advisory' AND NOT granted AND (classid::bigint << 32 | objid::bigint) = %s
AND datname = current_database()
"""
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
        self._lock_timeout = f"{round(1000 * lock_seconds)}ms"

    @property
    def is_pipelining(self) -> bool:
        return bool(self.driver.statements.deferring)

    def check_later(self, check: Callable[[], None]) -> None:
        self.driver.statements.check_later(check)

    def begin(self, *, writing: bool) -> None:
        self.begin_with(lambda: self.driver.statements.drain(), writing=writing)  # noqa: PLW0108 (may reconnect first)

    def begin_with(self, read: Callable[[], T], *, writing: bool) -> T:
        """Send BEGIN in the same round trip as the first query of `read`, which is retried if BEGIN fails."""
        self._writing = writing
        try:
            return self._begin(read)
        except psycopg.OperationalError as error:
            if not self.driver.closed or isinstance(error, TimedOut):
                raise
            self._reconnect()
            return self._begin(read)

    def begin_verified(self, known: CommitPosition) -> int:
        """Begin a snapshot that includes the commit `known`, and return the number of the snapshot's last commit.

        Switches to another host if necessary.
        """
        for _ in range(2):
            head = self.begin_with(lambda: find_head(self.driver, known), writing=False)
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

    def _begin(self, read: Callable[[], T]) -> T:
        self.driver.statements.buffer = self.buffer if self._writing else None
        if not self._writing:
            self.driver.statements.submit(SNAPSHOT)
            return read()
        try:
            result: T = self.driver.wait_for_lock(
                lambda: self._take_lock(read), seconds=self._hosts.timeout_seconds, stalled_seconds=STALLED_SECONDS
            )
        except LockTimedOut as error:
            self._report(error)
            raise
        return result

    def _take_lock(self, read: Callable[[], T]) -> T:
        """Acquire the write lock, and adjust the clock. `read` sees every commit of the lock's previous holders."""
        statements, results = self.driver.statements, []

        def read_clock() -> float:
            statements.submit(WRITE)
            statements.submit(CONFIGURE, (self._lock_timeout,))
            now = statements.submit(TAKE_LOCK, ())
            results.append(read())
            return float(now.fetchone()[0])

        self._clock.adjust(read_clock)
        return results[0]

    def commit(self) -> None:
        self._finish_writes()
        super().commit()

    def commit_and_flush(self) -> None:
        self._finish_writes()
        self.driver.statements.submit("COMMIT")
        self.flush()
        self._reset_sqlalchemy()

    def _finish_writes(self) -> None:
        """Wait for all queued statements, because their row counts must be checked before COMMIT is sent."""
        self.buffer.flush()
        self.driver.statements.drain()
        self.buffer.reset()

    def rollback(self) -> None:
        """Roll back a write, but commit a snapshot, so that PostgreSQL's statistics count only real rollbacks."""
        self.buffer.reset()
        self.driver.statements.discard()
        with suppress(*self.errors):  # a lost connection has no transaction
            if self.in_transaction:
                self.driver.execute("ROLLBACK" if self._writing else "COMMIT")
            self._reset_sqlalchemy()

    def has_written(self) -> bool:
        return self.driver.execute("SELECT pg_current_xact_id_if_assigned()", ()).fetchone()[0] is not None

    def is_lock_awaited(self) -> bool:
        return bool(self.driver.execute(LOCK_AWAITED, (LOCK,)).fetchone()[0])

    def announce(self) -> None:
        self.driver.execute("SELECT pg_notify(%s, %s)", (CHANNEL, self.server))

    def flush(self) -> None:
        self.driver.timeout_message = UNCONFIRMED
        try:
            self._flushed(self.driver.execute(FLUSH, ()).fetchone()[0])
        finally:
            self.driver.timeout_message = NO_RESPONSE

    def close(self) -> None:
        if not self.connection.closed:
            self.connection.invalidate()
            self.connection.close()
