"""Rows that a transaction has written, and that the database gets together, as late as possible."""

# How a deferred write runs
#
# 1. A function that knows the outcome of a statement from memory calls `Tx.defer` instead of `Tx.write`.
# 2. The rows wait here until COMMIT, until a query could see one of them, or until a statement is written directly.
#    No caller can tell that they were late.
# 3. A part of the transaction gets its savepoint only if rows must be written before it ends. Until then, dropping its
#    rows undoes it.
# 4. If the database refuses a row, the function that wrote it has returned long ago. The writer then runs the whole
#    transaction again without deferring, so that this function gets the error and the others are stored.

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Hashable, Sequence
from itertools import count, groupby
from operator import itemgetter
from typing import Any, Protocol

from sqlalchemy import Dialect

from rmctl.store.db.scopes import Scope
from rmctl.store.db.statements import ANY_KEY, Statement, Values
from rmctl.store.db.tables import events, generations, labels, queue, resources
from rmctl.store.errors import RunAgain

Row = tuple[Statement, Values, Scope]
Run = tuple[Statement, list[Values]]
INDEPENDENT_OWNERS = {events.name: "uid", generations.name: "uid", labels.name: "uid", queue.name: "name"}
"""Tables in which the rows of different resources may be written in any order, and the column that tells them apart."""


class Connection(Protocol):
    driver: Any
    dialect: Dialect


class WriteBuffer:
    """The deferred rows and the savepoints of one connection."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self.deferring = False
        self.numbers: dict[Hashable, int] = {}
        """Counters that save a query: a table's last row number, or a queue key's `wakes`. A rollback clears them."""
        self.sequence = count()
        """Orders the writes of this connection. It is never reset."""
        self._rows: list[Row] = []
        self._scopes: defaultdict[str, list[Scope]] = defaultdict(list)
        """The scopes of the rows, by table."""
        self._keys: dict[tuple[Statement, str], tuple[int, set[Hashable]]] = {}
        """For a query and a table: how many scopes have been indexed, and their values of the query's key."""
        self._parts: list[int] = []
        """Where in the rows the open parts begin that have no savepoint, the innermost last."""
        self._failure: RunAgain | None = None

    def reset(self) -> None:
        """Forget the transaction: it has ended."""
        self.deferring, self._failure = False, None
        self.numbers.clear()
        self._forget_rows()

    def add(self, statement: Statement, values: Values, scope: Scope) -> None:
        self._rows.append((statement, values, scope))
        self._scopes[statement.table].append(scope)

    def flush_for(self, query: Statement, parameters: Any) -> None:
        """Write the rows if one of them could affect the result of the query."""
        if self._rows:
            for table in query.reads():
                if table in self._scopes and self._affects(table, query, parameters):
                    if query.reads() == {queue.name} and not self._parts:
                        self._flush_queue()
                    else:
                        self.flush()
                    return

    def _flush_queue(self) -> None:
        """The queue is read between reconciles. It has no foreign keys, so other tables can keep gathering rows."""
        self.check()
        try:
            self._write([row for row in self._rows if row[0].table == queue.name])
        except Exception as error:
            raise self.give_up() from error
        self._rows = [row for row in self._rows if row[0].table != queue.name]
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
        """Write all rows, and give each open part its savepoint. Raises RunAgain."""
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
            raise self.give_up() from error
        self._forget_rows()

    def give_up(self) -> RunAgain:
        """The transaction cannot be committed any more, even if a function catches the returned error."""
        self._failure = RunAgain()
        return self._failure

    def check(self) -> None:
        """Raises RunAgain if the transaction was given up."""
        if self._failure is not None:
            raise self._failure

    def begin_part(self) -> None:
        if self.deferring:
            self._parts.append(len(self._rows))
        else:
            self._connection.driver.execute("SAVEPOINT part")

    @property
    def has_savepoint(self) -> bool:
        """Whether the innermost open part has one."""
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
            self._forget_rows()
            self._connection.driver.execute("ROLLBACK TO part")
            self._connection.driver.execute("RELEASE part")

    def _write(self, rows: Sequence[Row]) -> None:
        """Table by table, each in its order. Resources come first, since other rows refer to them."""
        tables: defaultdict[str, list[Row]] = defaultdict(list, {resources.name: []})
        for row in rows:
            tables[row[0].table].append(row)
        for table, listed in tables.items():
            owner = INDEPENDENT_OWNERS.get(table)
            for statement, values in _merged_runs(listed, owner) if owner else _runs(listed):
                changed = statement.run_all(self._connection.driver, self._connection.dialect, values)
                if statement.single_row and changed != len(values):
                    raise LookupError(f"{statement.table} differs from the memory of the server")

    def _forget_rows(self) -> None:
        self._rows.clear()
        self._scopes.clear()
        self._keys.clear()
        self._parts.clear()


def _runs(rows: Sequence[Row]) -> list[Run]:
    return [(statement, [row[1] for row in run]) for statement, run in groupby(rows, itemgetter(0))]


def _merged_runs(rows: Sequence[Row], owner: str) -> list[Run]:
    """A row joins the first run of its statement in which it overtakes no row of the same resource.

    An insert and a delete for each of many resources thus make two runs, instead of two per resource.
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
