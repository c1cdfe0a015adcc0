"""The psycopg connection of the store: every call has a deadline, and values convert as they do on SQLite."""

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
"""psycopg parses a query with more parameters again each time it runs."""
NO_RESPONSE = "no response within {seconds:g} s"
SESSION = """
SET jit = off; SET enable_seqscan = off; SET standard_conforming_strings = on; SET client_encoding = 'UTF8';
SELECT set_config('synchronous_commit', 'on', false) WHERE current_setting('synchronous_commit') = 'off'
"""
"""Plans that are made while a table is empty must still use its index once it has grown."""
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
    """The database responds, but another transaction keeps the write lock."""


class Driver(psycopg.Connection[Any]):
    """A connection that begins no transaction by itself."""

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
        """All I/O of psycopg passes through here, so no statement can lack the deadline. Raises TimedOut."""
        try:
            return super().wait(self._with_deadline(gen), *args, **options)
        except TimedOut as error:
            if self.on_timeout is not None:
                self.on_timeout(error)
            self._abandon()
            raise

    def _with_deadline(self, operation: Generator[Any, Any, T]) -> Generator[Any, Any, T]:
        """The operation is resumed whenever its socket is ready, and several times per second while it is not."""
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
        """A backend that is waiting for a replica does not notice a closed socket, and would hold its slot for good.

        Cancelling that wait reports the commit as successful, so the result must never be read.
        """
        if psycopg.capabilities.has_cancel_safe():  # older versions of libpq cancel without a timeout
            with suppress(psycopg.Error):
                self.cancel_safe(timeout=CANCEL_SECONDS)
        self.close()

    def wait_for_lock(self, begin: Callable[[], object], *, seconds: float, stalled_seconds: float) -> None:
        """Retry `begin`, which takes the write lock with a `lock_timeout`. Raises LockTimedOut after `seconds`.

        A holder that has sent nothing for `stalled_seconds` loses its transaction.
        """
        deadline = monotonic() + seconds
        while True:
            try:
                begin()
            except LockNotAvailable:
                self.execute("COMMIT")  # of a failed transaction, which rolls it back
                for pid, _ in self.execute(END_STALLED, (LOCK, stalled_seconds)):
                    log.warning("ended the connection of a stalled server that held the write lock", backend=pid)
                if monotonic() > deadline:
                    raise LockTimedOut(f"another transaction has held the write lock for {seconds:g} s") from None
            else:
                return

    def execute(self, query: Any, params: Any = None, **options: Any) -> psycopg.Cursor[Any]:
        if isinstance(params, list) and len(params) > MAX_CACHED_PARAMETERS:
            return psycopg.RawCursor(self).execute(_numbered(query, len(params)), params, **options)
        return super().execute(query, params, **options)

    def executemany(self, sql: str, rows: Iterable[Sequence[Any]]) -> psycopg.Cursor[Any]:
        listed = list(rows)
        if len(listed) == 1:  # a pipeline would cost more than it saves
            return self.execute(sql, listed[0])
        cursor = self.cursor()
        cursor.executemany(sql, listed)
        return cursor

    def value(self, query: str) -> Any:
        """The first column of the first row. The query is not prepared, so it also works through any pooler."""
        return self.execute(query, prepare=False).fetchall()[0][0]


@lru_cache(maxsize=256)
def _numbered(query: str, parameters: int) -> bytes:
    """The query with the placeholders of PostgreSQL, `$1` and so on, instead of `%s`."""
    return (query % tuple(f"${number + 1}" for number in range(parameters))).encode()


class TextDumper(Dumper):
    """PostgreSQL refuses null characters. JSON escapes them, so only messages can have one."""

    def dump(self, obj: str) -> bytes:
        return obj.replace("\0", "\ufffd").encode()


class SumLoader(Loader):
    """Sums of integers are integers, not decimals."""

    def load(self, data: Buffer) -> float:
        text = bytes(data)
        return float(text) if b"." in text else int(text)
