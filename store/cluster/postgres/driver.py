"""The store's psycopg connection, with a deadline on every call and SQLite-compatible value conversion."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import suppress
from time import monotonic  # noqa: TID251 (a socket timeout runs on real time)
from typing import Any, TypeVar

import psycopg
import structlog
from psycopg.abc import Buffer
from psycopg.adapt import Dumper, Loader
from psycopg.errors import LockNotAvailable
from psycopg.pq import TransactionStatus

from rmctl.store.cluster.postgres.pipeline import Pipeline, PipelineResult

log = structlog.get_logger("rmctl.store")
T = TypeVar("T")
LOCK = int.from_bytes(b"rmctl", "big")
"""The advisory lock that every write transaction holds."""
CANCEL_SECONDS = 1.0
NO_RESPONSE = "no response within {seconds:g} s"
SESSION = """
SET jit = off; SET enable_seqscan = off; SET standard_conforming_strings = on; SET client_encoding = 'UTF8';
SELECT set_config('synchronous_commit', 'on', false) WHERE current_setting('synchronous_commit') = 'off'
"""
"""Disables sequential scans, so that a plan cached while a table was empty still uses the index once it has grown."""
END_STALLED = """
SELECT pid, pg_terminate_backend(pid) FROM pg_locks JOIN pg_stat_activity USING (pid)
WHERE locktype = 'advisory' AND granted AND (classid::bigint << 32 | objid::bigint) = %s
AND datname = current_database() AND wait_event_type = 'Client'
AND state_change < clock_timestamp() - make_interval(secs => %s)
"""


class Unavailable(psycopg.OperationalError):
    """A failure that rmctl detects itself. The store handles it like a lost connection."""

    sqlstate = "08000"


class TimedOut(Unavailable):
    """A call missed its deadline. Its connection is closed, and the statement may or may not have run."""


class LockTimedOut(Unavailable):
    """The database is responding, but another transaction is holding the write lock."""


class Driver(psycopg.Connection[Any]):
    """A connection in autocommit mode, which never begins a transaction implicitly.

    `execute` and `executemany` go through `statements`. SQLAlchemy uses psycopg's cursors, which never prepare a
    statement, because psycopg would deallocate all of the connection's prepared statements after a rollback.
    """

    statements: Pipeline
    timeout_seconds: float
    timeout_message = NO_RESPONSE
    on_timeout: Callable[[TimedOut], None] | None = None

    @classmethod
    def open(cls, parameters: Mapping[str, Any], timeout_seconds: float) -> Driver:
        driver = cls.connect(autocommit=True, prepare_threshold=None, **parameters)
        driver.timeout_seconds = timeout_seconds
        driver.adapters.register_dumper(str, TextDumper)
        driver.adapters.register_loader("numeric", SumLoader)
        driver.statements = Pipeline(driver)
        return driver

    @property
    def in_transaction(self) -> bool:
        return self.pgconn.transaction_status in (TransactionStatus.INTRANS, TransactionStatus.INERROR)

    def wait(self, gen: Generator[Any, Any, T], *args: Any, **options: Any) -> T:
        """Wait for an operation, subject to the deadline. All I/O goes through here. Raises TimedOut."""
        self.statements.drain()  # a cursor's statement must not overtake the queued ones
        try:
            return super().wait(self._with_deadline(gen), *args, **options)
        except TimedOut as error:
            if self.on_timeout is not None:
                self.on_timeout(error)
            self._abandon()
            raise

    def _with_deadline(self, operation: Generator[Any, Any, T]) -> Generator[Any, Any, T]:
        """Wrap `operation` with a deadline check.

        psycopg resumes the generator whenever the socket is ready, and several times per second even if it is not.
        """
        deadline = monotonic() + self.timeout_seconds
        try:
            waits_for = next(operation)
            while monotonic() < deadline:
                waits_for = operation.send((yield waits_for))
        except StopIteration as finished:
            result: T = finished.value
            return result
        raise TimedOut(self.timeout_message.format(seconds=self.timeout_seconds))

    def _abandon(self) -> None:
        """Cancel the current statement, and close the connection.

        Closing is not enough: a backend that is waiting for a replica ignores a closed socket, and would hold its
        connection slot forever.

        PostgreSQL reports the commit as successful when that wait is cancelled, so the result must never be read.
        """
        if psycopg.capabilities.has_cancel_safe():  # older versions of libpq cancel without a timeout
            with suppress(psycopg.Error):
                self.cancel_safe(timeout=CANCEL_SECONDS)
        self.close()

    def wait_for_lock(self, begin: Callable[[], T], *, seconds: float, stalled_seconds: float) -> T:
        """Retry `begin`, which takes the write lock with a `lock_timeout`. Raises LockTimedOut after `seconds`.

        If the lock holder has been idle for `stalled_seconds`, its transaction is terminated.
        """
        deadline = monotonic() + seconds
        while True:
            try:
                return begin()
            except LockNotAvailable:
                self.execute("COMMIT")  # the transaction has failed, so this rolls it back
                for pid, _ in self.execute(END_STALLED, (LOCK, stalled_seconds)):
                    log.warning(
                        "terminated the connection of a stalled server that was holding the write lock", backend=pid
                    )
                if monotonic() > deadline:
                    raise LockTimedOut(f"another transaction has held the write lock for {seconds:g} s") from None

    def execute(self, sql: str, parameters: Sequence[Any] | None = None) -> PipelineResult:  # type: ignore[override]
        """Run one statement. While the transaction is deferring writes, this only queues it."""
        return self._submit(sql, () if parameters is None else (parameters,))

    def executemany(self, sql: str, rows: Iterable[Sequence[Any]]) -> PipelineResult:
        """Like `execute`, once per row. There must be at least one row."""
        return self._submit(sql, rows)

    def _submit(self, sql: str, rows: Iterable[Sequence[Any]]) -> PipelineResult:
        result = self.statements.submit(sql, *rows)
        return result if self.statements.deferring else result.wait()

    def run_script(self, sql: str) -> psycopg.Cursor[Any]:
        """Run any number of statements in the simple query protocol, which works through any pooler."""
        return self.cursor().execute(sql)

    def value(self, query: str) -> Any:
        """Return the first column of the first row."""
        return self.run_script(query).fetchall()[0][0]


class TextDumper(Dumper):
    """Replaces NUL characters, which PostgreSQL rejects. JSON escapes them, so they can only occur in messages."""

    def dump(self, obj: str) -> bytes:
        return obj.replace("\0", "\ufffd").encode()


class SumLoader(Loader):
    """Loads sums of integers as int rather than Decimal."""

    def load(self, data: Buffer) -> float:
        text = bytes(data)
        return float(text) if b"." in text else int(text)
