"""Buffers a transaction's writes, and sends them to the database in batches as late as possible."""

# Deferred writes
#
# 1. A function that can predict a statement's outcome from the cache calls `Tx.defer` instead of `Tx.write`.
# 2. The rows stay buffered until COMMIT, until a query could see one of them, or until a statement is written directly.
#    Callers cannot observe the delay.
# 3. A subtransaction ("part") only gets a savepoint if rows must be flushed before it ends. Until then, it is rolled
#    back by dropping its rows.
# 4. If the database rejects a row, the function that wrote it has already returned. The writer then reruns the whole
#    transaction without deferring, so that this function gets the error and the other writes are stored.

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from itertools import count, groupby
from operator import itemgetter
from typing import Any, Protocol

from sqlalchemy import Dialect

from rmctl.store.db.scopes import Scope
from rmctl.store.db.statements import ANY_KEY, Statement, Values
from rmctl.store.db.tables import events, generations, labels, queue, resources
from rmctl.store.errors import RetryTransaction

Row = tuple[Statement, Values, Scope]
Run = tuple[Statement, list[Values]]
INDEPENDENT_OWNERS = {events.name: "uid", generations.name: "uid", labels.name: "uid", queue.name: "name"}
"""Tables in which different resources' rows may be reordered, mapped to the column that identifies the resource."""


class BufferedConnection(Protocol):
    driver: Any
    dialect: Dialect

    def check_later(self, check: Callable[[], None]) -> None: ...


class WriteBuffer:
    """The deferred rows and the savepoints of one connection."""

    def __init__(self, connection: BufferedConnection) -> None:
        self._connection = connection
        self.deferring = False
        self.numbers: dict[Hashable, int] = {}
        """Counters that avoid a query: a table's last row number, or a queue key's `wakes`. Cleared on rollback."""
        self.sequence = count()
        """Orders this connection's writes. It is never reset."""
        self._rows: list[Row] = []
        self._queue_start = 0
        """The number of leading rows that are known not to be queue rows."""
        self._scopes: defaultdict[str, list[Scope]] = defaultdict(list)
        """The scopes of the rows, by table."""
        self._keys: dict[tuple[Statement, str], tuple[int, set[Hashable]]] = {}
        """Per query and table: the number of scopes indexed so far, and their values for the query's key."""
        self._parts: list[int] = []
        """The start index in `_rows` of each open subtransaction that has no savepoint, innermost last."""
        self._failure: RetryTransaction | None = None

    def reset(self) -> None:
        """Clear all state at the end of a transaction."""
        self.deferring, self._failure = False, None
        self.numbers.clear()
        self._clear_rows()

    def add(self, statement: Statement, values: Values, scope: Scope) -> None:
        self._rows.append((statement, values, scope))
        self._scopes[statement.table].append(scope)

    def flush_for(self, query: Statement, parameters: Any) -> None:
        """Flush the buffer if any buffered row could affect the query's result."""
        if self._rows:
            for table in query.reads():
                if table in self._scopes and self._affects(table, query, parameters):
                    if query.reads() == {queue.name} and not self._parts:
                        self._flush_queue()
                    else:
                        self.flush()
                    return

    def _flush_queue(self) -> None:
        """Flush only queue rows. The queue is read between reconciles and has no foreign keys, so the rest can wait."""
        self.check()
        recent, name = self._rows[self._queue_start :], queue.name
        try:
            self._write([row for row in recent if row[0].table == name])
        except Exception as error:
            raise self.abort() from error
        self._rows[self._queue_start :] = [row for row in recent if row[0].table != name]
        self._queue_start = len(self._rows)
        self._keys = {(query, table): keys for (query, table), keys in self._keys.items() if table != queue.name}
        del self._scopes[queue.name]

    def _affects(self, table: str, query: Statement, parameters: Values) -> bool:
        key = query.key_of(query.scope(parameters))
        if key is ANY_KEY:
            return True
        scopes = self._scopes[table]
        indexed, keys = self._keys.get((query, table)) or (0, set())
        keys.update(map(query.key_of, scopes[indexed:]))
        self._keys[query, table] = len(scopes), keys
        return key in keys or ANY_KEY in keys

    def flush(self) -> None:
        """Write all rows, and create a savepoint for each open subtransaction. Raises RetryTransaction."""
        self.check()
        if not self._rows and not self._parts:
            return
        try:
            start = 0
            for end in self._parts:
                self._write(self._rows[start:end])
                self._connection.driver.execute("SAVEPOINT part")
                start = end
            self._write(self._rows[start:])
        except Exception as error:
            raise self.abort() from error
        self._clear_rows()

    def abort(self) -> RetryTransaction:
        """Mark the transaction as failed, so that it cannot commit even if a function catches the returned error."""
        self._failure = RetryTransaction()
        return self._failure

    def check(self) -> None:
        """Raise RetryTransaction if the transaction was aborted."""
        if self._failure is not None:
            raise self._failure

    def begin_part(self) -> None:
        if self.deferring:
            self._parts.append(len(self._rows))
        else:
            self._connection.driver.execute("SAVEPOINT part")

    @property
    def has_savepoint(self) -> bool:
        """Whether the innermost open subtransaction has a savepoint."""
        return not self._parts

    def end_part(self) -> None:
        if self._parts:
            self._parts.pop()
        else:
            self._connection.driver.execute("RELEASE part")

    def undo_part(self) -> None:
        self.numbers.clear()
        if self._parts:
            del self._rows[self._parts.pop() :]
        else:
            self._clear_rows()
            self._connection.driver.execute("ROLLBACK TO part")
            self._connection.driver.execute("RELEASE part")

    def _write(self, rows: Sequence[Row]) -> None:
        """Write rows table by table, preserving their order within each table.

        Resources are written first, because other rows reference them.
        """
        tables: defaultdict[str, list[Row]] = defaultdict(list, {resources.name: []})
        for row in rows:
            tables[row[0].table].append(row)
        for table, table_rows in tables.items():
            owner = INDEPENDENT_OWNERS.get(table)
            for statement, values in _merged_runs(table_rows, owner) if owner else _runs(table_rows):
                cursors = statement.run_all(self._connection.driver, self._connection.dialect, values)
                if statement.single_row:
                    self._connection.check_later(partial(_check_all_changed, table, values, cursors))

    def _clear_rows(self) -> None:
        self._rows.clear()
        self._queue_start = 0
        self._scopes.clear()
        self._keys.clear()
        self._parts.clear()


def _check_all_changed(table: str, values: Sequence[Values], cursors: Sequence[Any]) -> None:
    if sum(cursor.rowcount for cursor in cursors) != len(values):
        raise LookupError(f"table {table} does not match the server's cache")


def _runs(rows: Sequence[Row]) -> list[Run]:
    return [(statement, [row[1] for row in run]) for statement, run in groupby(rows, itemgetter(0))]


def _merged_runs(rows: Sequence[Row], owner: str) -> list[Run]:
    """Group rows into runs by statement. Each row joins the earliest run that preserves its resource's write order.

    An insert and a delete for each of many resources therefore produce two runs, rather than two per resource.
    """
    runs: list[Run] = []
    of_statement: defaultdict[Statement, list[int]] = defaultdict(list)
    of_owner: dict[Hashable, int] = {}
    for statement, values, scope in rows:
        indexes = of_statement[statement]
        at = bisect_left(indexes, of_owner.get(scope[owner], 0))
        if at == len(indexes):
            indexes.append(len(runs))
            runs.append((statement, []))
        runs[indexes[at]][1].append(values)
        of_owner[scope[owner]] = indexes[at]
    return runs
