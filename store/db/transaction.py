"""A connection that one task keeps, and the transaction on it."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any, Literal, Protocol, TypeVar

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError
from sqlalchemy.sql import Executable

from rmctl.resources.names import Ref
from rmctl.resources.resource import Resource
from rmctl.store.db.cache import NO_CACHE, Cache
from rmctl.store.db.read_ahead import Lookup, ReadAhead
from rmctl.store.db.scopes import Scope
from rmctl.store.db.statements import Statement
from rmctl.store.db.tables import labels, resources
from rmctl.store.db.write_buffer import WriteBuffer
from rmctl.store.errors import Failed, Full, ReadOnly, TransactionLost

T = TypeVar("T")
Follow = Callable[[Sequence[object]], None]
Parameters = dict[str, Any] | Sequence[Mapping[str, Any]] | None
DISK_FULL = "53100"
UNAVAILABLE = ("08", "25006", "25P03", "40", "53", "55P03", "57", "58")
"""Codes and classes of PostgreSQL's errors after which the same transaction may succeed."""
WITHOUT_CONNECTION = "OperationalError"
"""The base class of the errors that its driver raises itself, which have no code."""
Write = Literal["spec", "metadata", "status", "removal"]
"""A creation counts as `spec`. `metadata` changes only labels, annotations, finalizers or the deletion timestamp."""


class WatchTable(Protocol):
    """What follows from a write to a resource. The store knows no kind, so it is given this table when it is opened."""

    def written(self, tx: Tx, write: Write, resource: Resource[Any, Any], before: Any = None) -> None:
        """`before` is the previous version; a creation and a removal have none."""

    def finalizers(self, tx: Tx, resource: Resource[Any, Any]) -> tuple[str, ...]:
        """The finalizers to add to a resource whose deletion is being requested."""

    def owner_delay_seconds(self, owner: Resource[Any, Any], before: Any, after: Any) -> float | None:
        """When to reconcile the owner after a child's status has changed. None if the change does not affect it."""


class PinnedConnection:
    """A connection that one task keeps, and whose transactions go straight to the driver.

    SQLAlchemy takes some 40 µs to begin and end a transaction, the driver two. SQLAlchemy statements may still run
    through `connection`: they find the transaction open.
    """

    __slots__ = ("buffer", "connection", "dialect", "driver", "errors", "server")

    def __init__(self, connection: Connection, server: str = "") -> None:
        self.server = server
        self.buffer = WriteBuffer(self)
        self.connection = connection
        self.dialect = connection.dialect
        self.driver: Any = connection.connection.dbapi_connection
        self.errors: tuple[type[Exception], ...] = (DBAPIError, connection.dialect.loaded_dbapi.Error)
        """Raised by failing statements: the first by those of SQLAlchemy, the second by prepared ones."""

    @property
    def in_transaction(self) -> bool:
        return bool(self.driver.in_transaction)

    def begin(self, *, writing: bool) -> None:
        self.driver.execute("BEGIN IMMEDIATE" if writing else "BEGIN")

    def commit(self) -> None:
        self.buffer.flush()
        self.buffer.reset()
        self.driver.execute("COMMIT")
        self._reset_sqlalchemy()

    def rollback(self) -> None:
        """Does no harm if SQLite has given up the transaction already."""
        self.buffer.reset()
        if self.in_transaction:
            self.driver.execute("ROLLBACK")
        self._reset_sqlalchemy()

    def close(self) -> None:
        self.connection.close()

    def _reset_sqlalchemy(self) -> None:
        """SQLAlchemy begins a transaction of its own for each statement that ran through `connection`."""
        if self.connection.in_transaction():
            self.connection.rollback()


class Tx:
    """A transaction as the functions of the store get it, for reading or for writing.

    `notes` go to the store's listeners, in order, after COMMIT; a request that is rolled back leaves none. Followers
    get them earlier, from `follow`, as soon as the part of the transaction that made them is complete. Set
    `corrupt_rows` to a dict to read lists that skip corrupt rows and record them there. While it is None, a corrupt row
    is an error.
    """

    __slots__ = (
        "_dialect",
        "_driver",
        "_follow",
        "_followed",
        "_pinned",
        "_watches",
        "buffer",
        "cache",
        "connection",
        "corrupt_rows",
        "new_uuid",
        "notes",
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
        self.buffer = pinned.buffer
        self.connection = pinned.connection
        self._driver = pinned.driver
        self._dialect = pinned.dialect
        self.now = now
        self.writable = writable
        self.new_uuid = new_uuid or _no_uuid
        self.notes: list[object] = []
        self.corrupt_rows: dict[Ref, None] | None = None
        self.read_ahead: ReadAhead | None = None
        """Set for a write that was rehearsed. Nested parts do without."""
        self.scratch: dict[Hashable, Any] = {}
        """Values derived from the store. A nested part starts without them, and discards those of its parent."""

    @property
    def server(self) -> str:
        """The id of this server among those of a shared store; empty if it has the store to itself."""
        return self._pinned.server

    @property
    def watches(self) -> WatchTable:
        """Raises ReadOnly in a transaction that does not come from a store, so no write can skip the table."""
        if self._watches is None:
            raise ReadOnly
        return self._watches

    @property
    def is_open(self) -> bool:
        """False once the database has given it up."""
        return self._pinned.in_transaction

    def execute(self, statement: Statement | Executable, parameters: Parameters = None) -> Any:
        """Rows of a prepared statement, or the result of a SQLAlchemy statement."""
        if not isinstance(statement, Statement):
            self.buffer.flush()
            return self.connection.execute(statement, parameters)
        if statement.batchable and self.read_ahead is not None and isinstance(parameters, dict):
            return self.read_ahead.lookup(statement, parameters, self._execute_each)
        self.buffer.flush_for(statement, parameters)
        return statement.run(self._driver, self._dialect, parameters)

    def _execute_each(self, query: Statement, lookups: Sequence[Lookup]) -> list[list[Any]]:
        for lookup in lookups:
            self.buffer.flush_for(query, lookup.parameters)
        return query.run_each(self._driver, self._dialect, [lookup.parameters for lookup in lookups])

    def defer(
        self, statement: Statement, values: dict[str, Any], about: Scope | None = None, *, certain: bool = True
    ) -> bool:
        """Write one row, in a later batch if the statement is `certain` to change it. Returns whether it does.

        `about` adds tags, and columns that the statement does not name, to its scope. It only saves flushes.
        """
        if not (certain and self.writable and self.buffer.deferring):
            return bool(self.write(statement, values).rowcount)
        scope = statement.scope(values) if about is None else {**about, **statement.scope(values)}
        self.buffer.add(statement, values, scope)
        self.cache.invalidate(statement.table, scope)
        if self.read_ahead is not None:
            self.read_ahead.invalidate(statement.table, scope)
        return True

    def write(self, statement: Statement | Executable, parameters: Parameters = None) -> Any:
        """Like `execute`, and evicts the cached rows that the statement may change. Raises ReadOnly in a snapshot."""
        if not self.writable:
            raise ReadOnly
        if self.read_ahead is not None:
            self.read_ahead.clear()
        if isinstance(statement, Statement):
            self.buffer.flush()
            done = statement.run(self._driver, self._dialect, parameters)
            if done.rowcount:
                for values in (parameters,) if isinstance(parameters, dict) else parameters or ({},):
                    self.cache.invalidate(statement.table, statement.scope(values))
            return done
        table = getattr(statement, "table", None)
        if table is None or table is resources or table is labels:
            self.cache.clear()
        else:
            self.cache.invalidate(table.name, {})
        return self.execute(statement, parameters)

    def notify(self, value: object) -> None:
        self.notes.append(value)

    def attempt(self, fn: Callable[[Tx], T]) -> T:
        """Run `fn` as a part of this transaction. If it raises, nothing of it is stored.

        Raises TransactionLost if the database gave up the whole transaction.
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
        except BaseException as error:  # any failure of the function, SystemExit too, belongs to its caller
            self.buffer.check()
            if isinstance(error, self._pinned.errors) and not self.buffer.has_savepoint:
                raise self.buffer.give_up() from error  # PostgreSQL accepts no statement after a failed one
            translated = translate_error(error)
            if not self._pinned.in_transaction:
                raise TransactionLost from translated
            self._change_part(self.buffer.undo_part)
            cache.undo(mark)
            if translated is error:
                raise
            raise translated from error
        self._change_part(self.buffer.end_part)
        self.tell_followers()
        part.tell_followers()
        self.notes += part.notes
        self._followed = len(self.notes)
        return result

    def _change_part(self, change: Callable[[], None]) -> None:
        try:
            change()
        except self._pinned.errors as error:
            raise TransactionLost from translate_error(error)

    def tell_followers(self) -> None:
        """Pass the notes on that followers have not got yet: the writes behind them are complete."""
        if self._followed < len(self.notes):
            self._follow(self.notes[self._followed :])
            self._followed = len(self.notes)


def _no_uuid() -> str:
    raise ReadOnly


def translate_error(error: BaseException) -> BaseException:
    """An operational error of the database as the store's own: Full for a full disk, else Failed. Others stay."""
    cause = getattr(error, "orig", error)
    state = getattr(cause, "sqlstate", "")
    if isinstance(cause, sqlite3.OperationalError):
        found = Full() if "full" in str(cause) else Failed(str(cause))
    elif state == DISK_FULL:
        found = Full()
    elif (
        state.startswith(UNAVAILABLE)
        if state
        else WITHOUT_CONNECTION in (base.__name__ for base in type(cause).__mro__)
    ):
        found = Failed(f"the database is not available: {describe_error(error)}")
    else:
        return error
    found.__cause__ = error
    return found


def describe_error(error: BaseException) -> str:
    """The first line of the driver's message, without the statement."""
    return " ".join(str(getattr(error, "orig", error)).partition("\n")[0].split())
