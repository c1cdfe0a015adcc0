"""Queues a connection's statements, and sends them in one round trip when a result is needed."""

# 1. `submit` converts a statement's parameters and queues it. Nothing is sent.
# 2. Reading any `PipelineResult` sends the whole queue in libpq's pipeline mode, and receives all of its results.
#    Between round trips the connection is idle and not in pipeline mode, so psycopg's own cursors can use it too.
# 3. After an error, PostgreSQL skips the rest of the queue. If the failed statement's caller has already moved on,
#    the write buffer aborts the transaction, and the writer reruns it with every statement awaited.
#
# This uses libpq directly, because psycopg's `Pipeline` writes to the socket once per statement, and considers a
# statement prepared even if an earlier error made PostgreSQL skip its preparation.

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import count
from typing import Any, NamedTuple, NoReturn

import psycopg
from psycopg.abc import Buffer
from psycopg.adapt import PyFormat, Transformer
from psycopg.errors import error_from_result
from psycopg.generators import fetch_many, send
from psycopg.pq import DiagnosticField, ExecStatus, TransactionStatus
from psycopg.pq.abc import PGresult

from rmctl.store.db.write_buffer import WriteBuffer

MAX_QUEUED = 1000
"""The number of statements after which the queue is sent anyway, because one round trip has one deadline."""
MAX_PREPARED = 500
MAX_SEEN = 4096
Signature = tuple[bytes, tuple[int, ...]]
"""A statement's text and parameter types, which together identify a prepared statement."""


class Execution(NamedTuple):
    signature: Signature
    prepare: bool
    values: Sequence[Buffer | None] | None
    formats: Sequence[int] | None
    result: PipelineResult


class PipelineResult:
    """The part of a DB-API cursor that the store uses. The first access waits for the statement to run."""

    __slots__ = ("_pipeline", "changed", "is_ready", "last", "rows")

    def __init__(self, pipeline: Pipeline) -> None:
        self._pipeline = pipeline
        self.is_ready = False
        self.changed = 0
        self.rows: Iterator[tuple[Any, ...]] = iter(())
        self.last: PGresult | None = None

    def wait(self) -> PipelineResult:
        if not self.is_ready:
            self._pipeline.drain(self)
            if not self.is_ready:
                raise psycopg.InterfaceError("the statement has no result, because its transaction has failed")
        return self

    @property
    def rowcount(self) -> int:
        return self.wait().changed

    @property
    def description(self) -> list[tuple[str]]:
        last = self.wait().last
        return [] if last is None else [((last.fname(column) or b"").decode(),) for column in range(last.nfields)]

    def __iter__(self) -> Iterator[tuple[Any, ...]]:
        return self.wait().rows

    def fetchone(self) -> Any:
        return next(self.wait().rows, None)

    def fetchall(self) -> list[Any]:
        return list(self.wait().rows)

    def close(self) -> None: ...


class Pipeline:
    """The queued statements and the prepared statements of one connection."""

    def __init__(self, driver: psycopg.Connection[Any]) -> None:
        self._driver = driver
        self._transformer = Transformer(driver)
        self._queue: list[Execution] = []
        self._checks: list[Callable[[], None]] = []
        self._prepared: dict[Signature, bytes] = {}
        self._seen: set[int] = set()
        """The hashes of recent signatures. Many multi-row inserts occur only once, and are not worth preparing."""
        self._numbers = count()
        self.buffer: WriteBuffer | None = None
        """The write buffer of the open write transaction, if any."""

    @property
    def deferring(self) -> bool:
        """Whether callers may move on without a statement's result, because the transaction is rerun if it fails."""
        return self.buffer is not None and self.buffer.deferring

    def submit(self, sql: str, *rows: Sequence[Any]) -> PipelineResult:
        """Queue a statement once per row of parameters. Without rows it is queued once, and never prepared."""
        if len(self._queue) >= MAX_QUEUED:
            self.drain()
        result = PipelineResult(self)
        executions = [self._bind(sql, row, result) for row in rows]
        self._queue += executions or [
            Execution((sql.encode(), ()), prepare=False, values=None, formats=None, result=result)
        ]
        return result

    def _bind(self, sql: str, row: Sequence[Any], result: PipelineResult) -> Execution:
        text, formats = _numbered(sql, len(row))
        transformer = self._transformer
        values = transformer.dump_sequence(row, formats)
        signature = text, transformer.types or ()
        prepare = signature in self._prepared or self._has_seen(signature)
        return Execution(signature, prepare, values, transformer.formats, result)

    def _has_seen(self, signature: Signature) -> bool:
        """Return True if the statement ran recently, and remember it."""
        if hash(signature) in self._seen:
            return True
        if len(self._seen) >= MAX_SEEN:
            self._seen.clear()
        self._seen.add(hash(signature))
        return False

    def check_later(self, check: Callable[[], None]) -> None:
        """Call `check` once the queued statements have run. A LookupError counts as a failed statement."""
        self._checks.append(check)

    def discard(self) -> None:
        """Drop the queued statements, because their transaction is being rolled back."""
        self._queue, self._checks = [], []

    def drain(self, awaited: PipelineResult | None = None) -> None:
        """Run the queued statements in one round trip, and raise the first error.

        While deferring, the error becomes RetryTransaction unless it belongs to `awaited` and nothing was skipped.
        """
        queue, checks = self._queue, self._checks
        if not queue and not checks:
            return
        self.discard()
        failed, error = self._run(queue) if queue else (None, None)
        if error is not None and not (failed is awaited and awaited is queue[-1].result):
            self._fail(error)
        try:
            for check in checks:
                check()
        except LookupError as mismatch:
            self._fail(mismatch)
        if error is not None:
            raise error

    def _fail(self, error: Exception) -> NoReturn:
        if self.buffer is not None and self.buffer.deferring:
            raise self.buffer.abort() from error
        raise error

    def _run(self, queue: list[Execution]) -> tuple[PipelineResult | None, psycopg.Error | None]:
        """Fill in the results up to the first error. Return that error, and the result that it belongs to."""
        parsed: dict[Signature, bytes] = {}
        replies: list[PGresult] = []
        try:
            self._limit_prepared()
            self._driver.wait(self._exchange(queue, parsed, replies))
        except BaseException as error:
            self._driver.close()  # replies are outstanding, so the connection cannot be reused
            if not isinstance(error, psycopg.Error):
                raise
            farewell = next(filter(_ends_session, replies), None)
            return queue[0].result, error if farewell is None else error_from_result(farewell)
        rejection = next((reply for reply in replies if reply.status == ExecStatus.FATAL_ERROR), None)
        accepted = iter(replies if rejection is None else replies[: replies.index(rejection)])
        failed = self._deliver(queue, parsed, accepted)
        if rejection is None:
            return None, None
        failed = failed or queue[-1].result  # all statements ran, but their implicit transaction did not commit
        failed.is_ready = False
        return failed, error_from_result(rejection)

    def _limit_prepared(self) -> None:
        """Start over between transactions if too many statements are prepared. Those in use are prepared again."""
        if len(self._prepared) > MAX_PREPARED and self._driver.pgconn.transaction_status == TransactionStatus.IDLE:
            self._prepared.clear()
            self._driver.cursor().execute("DEALLOCATE ALL")

    def _exchange(
        self, queue: list[Execution], parsed: dict[Signature, bytes], replies: list[PGresult]
    ) -> Generator[Any, Any, None]:
        """Send the queue and collect one reply per command. `parsed` receives the statements that it prepares."""
        pgconn = self._driver.pgconn
        pgconn.enter_pipeline_mode()
        for signature, prepare, values, formats, _ in queue:
            if not prepare:
                pgconn.send_query_params(signature[0], values, signature[1] or None, formats)
                continue
            name = self._prepared.get(signature) or parsed.get(signature)
            if name is None:
                name = parsed[signature] = b"rm%d" % next(self._numbers)
                pgconn.send_prepare(name, *signature)
            pgconn.send_query_prepared(name, values, formats)
        pgconn.pipeline_sync()
        yield from send(pgconn)
        while received := (yield from fetch_many(pgconn)):
            if received[-1].status == ExecStatus.PIPELINE_SYNC:
                pgconn.exit_pipeline_mode()
                return
            replies += received
        raise psycopg.OperationalError("the connection is lost")

    def _deliver(
        self, queue: Iterable[Execution], parsed: dict[Signature, bytes], replies: Iterator[PGresult]
    ) -> PipelineResult | None:
        """Match the successful replies with their commands, and return the first result that lacks a reply."""
        for signature, prepare, _, _, result in queue:
            if prepare and signature in parsed:
                if next(replies, None) is None:
                    return result
                self._prepared[signature] = parsed.pop(signature)
            reply = next(replies, None)
            if reply is None:
                return result
            result.is_ready = True
            result.changed += reply.command_tuples or 0
            if reply.status == ExecStatus.TUPLES_OK:
                self._transformer.set_pgresult(reply)
                result.last, result.rows = reply, iter(self._transformer.load_rows(0, reply.ntuples, tuple))
                self._transformer.set_pgresult(None)
        return None


def _ends_session(reply: PGresult) -> bool:
    """Return True for the error with which PostgreSQL explains why it is closing the connection."""
    return reply.error_field(DiagnosticField.SEVERITY_NONLOCALIZED) in (b"FATAL", b"PANIC")


@lru_cache(maxsize=MAX_PREPARED)
def _numbered(sql: str, parameters: int) -> tuple[bytes, list[PyFormat]]:
    """Replace the `%s` placeholders with PostgreSQL's `$1`, `$2` and so on, and return the format of each."""
    return (sql % tuple(f"${number + 1}" for number in range(parameters))).encode(), [PyFormat.AUTO] * parameters
