"""The transaction type that store functions receive, and the dedicated connection it runs on."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import Any, Literal, Protocol, TypeVar

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError
from sqlalchemy.sql import Executable

from rmctl.resources.names import Ref
from rmctl.resources.resource import ManagedResource
from rmctl.store.db.cache import KEY_COLUMNS, NO_CACHE, Cache
from rmctl.store.db.query_results import FetchedRows
from rmctl.store.db.read_ahead import Lookup, ReadAhead
from rmctl.store.db.scopes import Scope
from rmctl.store.db.statements import Statement, Values
from rmctl.store.db.tables import labels, resources
from rmctl.store.db.write_buffer import Row, WriteBuffer
from rmctl.store.errors import Failed, Full, ReadOnly, TransactionLost

T = TypeVar("T")
Follow = Callable[[Sequence[object]], None]
Parameters = dict[str, Any] | Sequence[Mapping[str, Any]] | None
DISK_FULL = "53100"
RETRYABLE_SQLSTATES = ("08", "25006", "25P03", "40", "53", "55P03", "57", "58")
"""PostgreSQL SQLSTATE codes and classes for which retrying the transaction may succeed."""
CLIENT_ERROR_CLASS = "OperationalError"
"""The base class of psycopg's client-side errors, which have no SQLSTATE."""
Write = Literal["spec", "metadata", "status", "removal"]
"""The type of a resource write.

A creation counts as `spec`. A `metadata` write changes only labels, annotations, finalizers or the deletion timestamp.
"""


class WatchTable(Protocol):
    """Kind-specific reactions to resource writes. The store is kind-agnostic, so it receives these when opened."""

    def written(self, tx: Tx, write: Write, resource: ManagedResource[Any, Any], before: Any = None) -> None:
        """React to a write. `before` is the previous version, or None for a creation or removal."""

    def finalizers(self, tx: Tx, resource: ManagedResource[Any, Any]) -> tuple[str, ...]:
        """Return the finalizers to add to a resource when its deletion is requested."""

    def frozen_status(self, tx: Tx, resource: ManagedResource[Any, Any]) -> Any:
        """Return the status of a resource that is paused, or whose reconcile has failed, apart from its conditions."""

    def owner_delay_seconds(self, owner: ManagedResource[Any, Any], before: Any, after: Any) -> float | None:
        """Return how soon to reconcile the owner after a child's status changes, or None if it is unaffected."""


class PinnedConnection:
    """A connection dedicated to one task, which begins and ends transactions directly on the driver.

    SQLAlchemy takes about 40 µs to begin and end a transaction, while the driver takes 2 µs. SQLAlchemy statements can
    still run through `connection`, and join the open transaction.
    """

    __slots__ = ("buffer", "connection", "dialect", "driver", "errors", "server")

    def __init__(self, connection: Connection, server: str = "") -> None:
        self.server = server
        self.buffer: WriteBuffer = WriteBuffer(self)
        self.connection: Connection = connection
        self.dialect = connection.dialect
        self.driver: Any = connection.connection.dbapi_connection
        self.errors: tuple[type[Exception], ...] = (DBAPIError, connection.dialect.loaded_dbapi.Error)
        """The exceptions raised by failing SQLAlchemy statements and prepared statements, respectively."""

    @property
    def in_transaction(self) -> bool:
        return bool(self.driver.in_transaction)

    @property
    def is_pipelining(self) -> bool:
        """Whether statements are queued until a result is read, so that reading `rowcount` costs a round trip."""
        return False

    def check_later(self, check: Callable[[], None]) -> None:
        """Call `check` as soon as the statements so far have run. It raises LookupError to prevent the commit."""
        check()

    def begin(self, *, writing: bool) -> None:
        self.driver.execute("BEGIN IMMEDIATE" if writing else "BEGIN")

    def commit(self) -> None:
        self.buffer.flush()
        self.buffer.reset()
        self.driver.execute("COMMIT")
        self._reset_sqlalchemy()

    def rollback(self) -> None:
        """Roll back. Safe to call if SQLite has already aborted the transaction."""
        self.buffer.reset()
        if self.in_transaction:
            self.driver.execute("ROLLBACK")
        self._reset_sqlalchemy()

    def close(self) -> None:
        self.connection.close()

    def _reset_sqlalchemy(self) -> None:
        """End the implicit transaction that SQLAlchemy begins for statements run through `connection`."""
        if self.connection.in_transaction():
            self.connection.rollback()


class Tx:
    """A read or write transaction, passed to every store function.

    `notifications` holds the notifications that are delivered in order to the store's listeners after COMMIT. A
    request that is rolled back produces none. Followers receive them earlier, through `follow`, as soon as the
    subtransaction that produced them completes.

    Set `corrupt_rows` to a dict to make list queries skip corrupt rows and record them there. While it is None, a
    corrupt row is an error.
    """

    __slots__ = (
        "_dialect",
        "_driver",
        "_follow",
        "_followed",
        "_pinned",
        "_prefetches",
        "_watches",
        "buffer",
        "cache",
        "connection",
        "corrupt_rows",
        "new_uuid",
        "notifications",
        "now",
        "read_ahead",
        "scratch",
        "writable",
    )

    def __init__(
        self,
        pinned: PinnedConnection,
        now: float,
        *,
        writable: bool,
        new_uuid: Any = None,
        watches: WatchTable | None = None,
        follow: Follow = lambda _notes: None,
        cache: Cache = NO_CACHE,
    ) -> None:
        self.cache = cache
        self._pinned = pinned
        self._watches = watches
        self._follow = follow
        self._followed = 0
        self._prefetches: list[tuple[Statement, dict[str, Any]]] = []
        self.buffer = pinned.buffer
        self.connection: Connection = pinned.connection
        self._driver = pinned.driver
        self._dialect = pinned.dialect
        self.now: float = now
        self.writable: bool = writable
        self.new_uuid: Callable[[], str] = new_uuid or _no_uuid
        self.notifications: list[object] = []
        self.corrupt_rows: dict[Ref, None] | None = None
        self.read_ahead: ReadAhead | None = None
        """Set for a rehearsed write. Subtransactions do not inherit it."""
        self.scratch: dict[Hashable, Any] = {}
        """Memoized values derived from the store. A subtransaction starts with none, and clears its parent's."""

    @property
    def server(self) -> str:
        """This server's ID in a shared store, or an empty string in a single-server store."""
        return self._pinned.server

    @property
    def watches(self) -> WatchTable:
        """Raises ReadOnly if the transaction was not created by a store, so that no write can bypass the watches."""
        if self._watches is None:
            raise ReadOnly
        return self._watches

    @property
    def is_open(self) -> bool:
        """False once the database has aborted the transaction."""
        return self._pinned.in_transaction

    @property
    def is_pipelining(self) -> bool:
        """Whether each query that misses the cache costs a round trip, while writes cost none."""
        return self._pinned.is_pipelining

    def execute(self, statement: Statement | Executable, parameters: Parameters = None) -> Any:
        """Execute a statement. Returns `Rows` for a prepared statement, and a SQLAlchemy result otherwise."""
        if not isinstance(statement, Statement):
            self.buffer.flush()
            return self.connection.execute(statement, parameters)
        if statement.batchable and self.read_ahead is not None and isinstance(parameters, dict):
            return self.read_ahead.lookup(statement, parameters, self._execute_each)
        if self._pinned.is_pipelining and not statement.table and isinstance(parameters, dict | None):
            return self._query_cached(statement, parameters or {})
        self.buffer.flush_for(statement, parameters)
        return statement.run(self._driver, self._dialect, parameters)

    def prefetch(self, query: Statement, parameters: dict[str, Any]) -> None:
        """Hint that a query will be needed soon. It shares the round trip of the next query, if that needs one."""
        if self._pinned.is_pipelining:
            self._prefetches.append((query, parameters))

    def _query_cached(self, query: Statement, parameters: dict[str, Any]) -> FetchedRows:
        """Save the round trip if the result is cached. On SQLite, caching would cost about as much as it saves."""
        find = self.cache.results.find
        prefetches, self._prefetches = self._prefetches, []
        if (rows := find(query, parameters)) is not None:
            return rows
        lookups = [*(lookup for lookup in prefetches if find(*lookup) is None), (query, parameters)]
        fetched = self.fetch_all(lookups)
        for (statement, values), result in zip(lookups, fetched, strict=True):
            self.cache.put_result(statement, values, result)
        return fetched[-1]

    def fetch_all(self, lookups: Sequence[tuple[Statement, dict[str, Any]]]) -> list[FetchedRows]:
        """Run queries without using the cache. When pipelining, they share one round trip."""
        for query, parameters in lookups:
            self.buffer.flush_for(query, parameters)
        queued = [query.run(self._driver, self._dialect, parameters) for query, parameters in lookups]
        return [FetchedRows(rows) for rows in reversed(queued)][::-1]  # the awaited query must be the last one queued

    def _execute_each(self, query: Statement, lookups: Sequence[Lookup]) -> list[list[Any]]:
        for lookup in lookups:
            self.buffer.flush_for(query, lookup.parameters)
        return query.run_each(self._driver, self._dialect, [lookup.parameters for lookup in lookups])

    def defer(
        self, statement: Statement, values: dict[str, Any], about: Scope | None = None, *, certain: bool = True
    ) -> bool:
        """Write one row, and return True if it changed.

        If `certain` is True, the caller guarantees that the statement changes the row, so the write can be buffered.
        `about` adds tags and extra columns to the statement's scope, which helps to avoid unnecessary flushes.
        """
        if not (certain and self.writable and self.buffer.deferring):
            return bool(self.write(statement, values).rowcount)
        scope = statement.scope(values) if about is None else {**about, **statement.scope(values)}
        self._defer(statement, values, scope)
        return True

    def defer_all(self, rows: Iterable[Row]) -> None:
        """Buffer rows that are certain to change, and whose scopes are known. The buffer must be deferring."""
        for row in rows:
            self._defer(*row)

    def _defer(self, statement: Statement, values: Values, scope: Scope) -> None:
        self.buffer.add(statement, values, scope)
        self.cache.invalidate(statement.table, scope)
        if self.read_ahead is not None:
            self.read_ahead.invalidate(statement.table, scope)
        if statement.cascades:
            self._invalidate_cascades(statement, scope)

    def _invalidate_cascades(self, statement: Statement, scope: Scope) -> None:
        for table, column, referenced in statement.cascades:
            deleted = {column: scope[referenced]} if referenced in scope else {}
            self.cache.invalidate(table, deleted)
            if self.read_ahead is not None:
                self.read_ahead.invalidate(table, deleted)

    def write(
        self, statement: Statement | Executable, parameters: Parameters = None, scopes: Sequence[Scope] = ()
    ) -> Any:
        """Like `execute`, but also evict the cached rows that may be affected. Raises ReadOnly in a snapshot.

        `scopes` lists the rows that a prepared statement selects with IN, so that the rest of its table stays cached.
        """
        if not self.writable:
            raise ReadOnly
        if self.read_ahead is not None:
            self.read_ahead.clear()
        if isinstance(statement, Statement):
            self.buffer.flush()
            cursor = statement.run(self._driver, self._dialect, parameters)
            if scopes or (self._pinned.is_pipelining and _evicts_little(statement, parameters)) or cursor.rowcount:
                for scope in scopes or map(statement.scope, _rows_of(parameters)):
                    self.cache.invalidate(statement.table, scope)
                    self._invalidate_cascades(statement, scope)
            return cursor
        table = getattr(statement, "table", None)
        if table is None or table is resources or table is labels:
            self.cache.clear()
        else:
            self.cache.invalidate(table.name, {})
        return self.execute(statement, parameters)

    def notify(self, notification: object) -> None:
        self.notifications.append(notification)

    def attempt(self, fn: Callable[[Tx], T]) -> T:
        """Run `fn` in a subtransaction. If it raises, its writes are rolled back.

        Raises TransactionLost if the database aborted the whole transaction.
        """
        cache = self.cache
        self.scratch.clear()
        if self.read_ahead is not None:
            self.read_ahead.clear()
        part = Tx(
            self._pinned,
            self.now,
            writable=True,
            new_uuid=self.new_uuid,
            watches=self._watches,
            follow=self._follow,
            cache=cache,
        )
        mark = cache.mark()
        self._change_part(self.buffer.begin_part)
        try:
            result = fn(part)
        except TransactionLost:
            raise
        except BaseException as error:  # every exception, even SystemExit, goes to the function's caller
            self.buffer.check()
            if isinstance(error, self._pinned.errors) and not self.buffer.has_savepoint:
                raise self.buffer.abort() from error  # PostgreSQL rejects all statements after a failed one
            translated = translate_error(error)
            if not self._pinned.in_transaction:
                raise TransactionLost from translated
            self._change_part(self.buffer.undo_part)
            cache.undo(mark)
            if translated is error:
                raise
            raise translated from error
        self._change_part(self.buffer.end_part)
        self.notify_followers()
        part.notify_followers()
        self.notifications += part.notifications
        self._followed = len(self.notifications)
        return result

    def _change_part(self, change: Callable[[], None]) -> None:
        try:
            change()
        except self._pinned.errors as error:
            raise TransactionLost from translate_error(error)

    def notify_followers(self) -> None:
        """Send followers the notifications that they have not received yet. Call only after the writes are complete."""
        if self._followed < len(self.notifications):
            self._follow(self.notifications[self._followed :])
            self._followed = len(self.notifications)


def _evicts_little(statement: Statement, parameters: Parameters) -> bool:
    """Return True unless the write evicts a whole table, which is worth a round trip to avoid if it changes no row."""
    column = KEY_COLUMNS.get(statement.table)
    return column is None or column in statement.scope(_rows_of(parameters)[0])


def _rows_of(parameters: Parameters) -> Sequence[Mapping[str, Any]]:
    return (parameters,) if isinstance(parameters, dict) else parameters or ({},)


def _no_uuid() -> str:
    raise ReadOnly


def translate_error(error: BaseException) -> BaseException:
    """Convert an operational database error to Full (disk full) or Failed. Other errors are returned unchanged."""
    cause = getattr(error, "orig", error)
    state = getattr(cause, "sqlstate", "")
    if isinstance(cause, sqlite3.OperationalError):
        translated = Full() if "full" in str(cause) else Failed(str(cause))
    elif state == DISK_FULL:
        translated = Full()
    elif (
        state.startswith(RETRYABLE_SQLSTATES)
        if state
        else CLIENT_ERROR_CLASS in (base.__name__ for base in type(cause).__mro__)
    ):
        translated = Failed(f"the database is not available: {describe_error(error)}")
    else:
        return error
    translated.__cause__ = error
    return translated


def describe_error(error: BaseException) -> str:
    """Return the first line of the driver's message, without the statement."""
    return " ".join(str(getattr(error, "orig", error)).partition("\n")[0].split())
