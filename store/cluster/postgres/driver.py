"""The store's psycopg connection, with a deadline on every call and SQLite-compatible value conversion."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from time import monotonic  # noqa: TID251 (a socket timeout runs on real time)
from typing import Any, TypeVar

import psycopg
import structlog
from psycopg.abc import Buffer
from psycopg.adapt import Dumper, Loader
from psycopg.errors import LockNotAvailable
from psycopg.pq import TransactionStatus

log = structlog.get_logger("rmctl.store")
T = TypeVar("T")
LOCK = int.from_bytes(b"rmctl", "big")
"""The advisory lock that every write transaction holds."""
CANCEL_SECONDS = 1.0
MAX_CACHED_PARAMETERS = 50
"""psycopg reparses a query on every execution if it has more parameters than this."""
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
    """A connection in autocommit mode, which never begins a transaction implicitly."""

    timeout_seconds: float
    timeout_message = NO_RESPONSE
    on_timeout: Callable[[TimedOut], None] | None = None

    @classmethod
    def open(cls, parameters: Mapping[str, Any], timeout_seconds: float) -> Driver:
        driver = cls.connect(autocommit=True, prepare_threshold=2, **parameters)
        driver.timeout_seconds = timeout_seconds
        driver.prepared_max = 500
        driver.adapters.register_dumper(str, TextDumper)
        driver.adapters.register_loader("numeric", SumLoader)
        return driver

    @property
    def in_transaction(self) -> bool:
        return self.pgconn.transaction_status in (TransactionStatus.INTRANS, TransactionStatus.INERROR)

    def wait(self, gen: Generator[Any, Any, T], *args: Any, **options: Any) -> T:
        """Wait for an operation, subject to the deadline. All of psycopg's I/O goes through here. Raises TimedOut."""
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

    def wait_for_lock(self, begin: Callable[[], object], *, seconds: float, stalled_seconds: float) -> None:
        """Retry `begin`, which takes the write lock with a `lock_timeout`. Raises LockTimedOut after `seconds`.

        If the lock holder has been idle for `stalled_seconds`, its transaction is terminated.
        """
        deadline = monotonic() + seconds
        while True:
            try:
                begin()
            except LockNotAvailable:
                self.execute("COMMIT")  # the transaction has failed, so this rolls it back
                for pid, _ in self.execute(END_STALLED, (LOCK, stalled_seconds)):
                    log.warning(
                        "terminated the connection of a stalled server that was holding the write lock", backend=pid
                    )
                if monotonic() > deadline:
                    raise LockTimedOut(f"another transaction has held the write lock for {seconds:g} s") from None
            else:
                return

    def execute(self, query: Any, params: Any = None, **options: Any) -> psycopg.Cursor[Any]:
        if isinstance(params, list) and len(params) > MAX_CACHED_PARAMETERS:
            return psycopg.RawCursor(self).execute(_numbered(query, len(params)), params, **options)
        return super().execute(query, params, **options)

    def executemany(self, sql: str, rows: Iterable[Sequence[Any]]) -> psycopg.Cursor[Any]:
        batch = list(rows)
        if len(batch) == 1:  # a pipeline would cost more than it saves
            return self.execute(sql, batch[0])
        cursor = self.cursor()
        cursor.executemany(sql, batch)
        return cursor

    def value(self, query: str) -> Any:
        """Return the first column of the first row. The query is not prepared, so it works through any pooler."""
        return self.execute(query, prepare=False).fetchall()[0][0]


@lru_cache(maxsize=256)
def _numbered(query: str, parameters: int) -> bytes:
    """Replace the `%s` placeholders with PostgreSQL's `$1`, `$2` and so on."""
    return (query % tuple(f"${number + 1}" for number in range(parameters))).encode()


class TextDumper(Dumper):
    """Replaces NUL characters, which PostgreSQL rejects. JSON escapes them, so they can only occur in messages."""

    def dump(self, obj: str) -> bytes:
        return obj.replace("\0", "\ufffd").encode()


class SumLoader(Loader):
    """Loads sums of integers as int rather than Decimal."""

    def load(self, data: Buffer) -> float:
        text = bytes(data)
        return float(text) if b"." in text else int(text)
