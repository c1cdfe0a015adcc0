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
from itertools import groupby
from operator import itemgetter
from typing import Any, Protocol

from sqlalchemy import Dialect

from rmctl.store.db.statements import Statement, Values
from rmctl.store.db.tables import events, generations, labels, resources
from rmctl.store.errors import RunAgain

Row = tuple[Statement, Values, Sequence[Hashable]]
Run = tuple[Statement, list[Values]]
INDEPENDENT_OWNERS = frozenset({events.name, generations.name, labels.name})
"""Tables in which the rows of different resources may be written in any order. A row's first key is its resource."""


class Connection(Protocol):
    driver: Any
    dialect: Dialect


class WriteBuffer:
    """The deferred rows and the savepoints of one connection."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self.deferring = False
        self.numbers: dict[str, int] = {}
        """By table, the last number that a row has got."""
        self._rows: list[Row] = []
        self._keys: defaultdict[str, set[Hashable]] = defaultdict(set)
        """By table, the keys under which a lookup could find one of the rows."""
        self._parts: list[int] = []
        """Where in the rows the open parts begin that have no savepoint, the innermost last."""
        self._failure: RunAgain | None = None

    def reset(self) -> None:
        """Forget the transaction: it has ended."""
        self.deferring, self._failure = False, None
        self.numbers.clear()
        self._forget_rows()

    def add(self, statement: Statement, values: Values, keys: Sequence[Hashable]) -> None:
        self._rows.append((statement, values, keys))
        self._keys[statement.table].update(keys)

    def flush_for(self, query: Statement, key: Hashable = None) -> None:
        """Write the rows if the query could see one of them. With a `key` it finds only rows that have this key."""
        if self._rows:
            for table in query.reads():
                if table in self._keys and (key is None or key in self._keys[table]):
                    self.flush()
                    return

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
            for statement, values in _merged_runs(listed) if table in INDEPENDENT_OWNERS else _runs(listed):
                changed = statement.run_all(self._connection.driver, self._connection.dialect, values)
                if statement.single_row and changed != len(values):
                    raise LookupError(f"{statement.table} differs from the memory of the server")

    def _forget_rows(self) -> None:
        self._rows.clear()
        self._keys.clear()
        self._parts.clear()


def _runs(rows: Sequence[Row]) -> list[Run]:
    return [(statement, [row[1] for row in run]) for statement, run in groupby(rows, itemgetter(0))]


def _merged_runs(rows: Sequence[Row]) -> list[Run]:
    """A row joins the first run of its statement in which it overtakes no row of the same resource.

    An insert and a delete for each of many resources thus make two runs, instead of two per resource.
    """
    runs: list[Run] = []
    of_statement: defaultdict[Statement, list[int]] = defaultdict(list)
    of_owner: dict[Hashable, int] = {}
    for statement, values, keys in rows:
        indexes = of_statement[statement]
        at = bisect_left(indexes, of_owner.get(keys[0], 0))
        if at == len(indexes):
            indexes.append(len(runs))
            runs.append((statement, []))
        runs[indexes[at]][1].append(values)
        of_owner[keys[0]] = indexes[at]
    return runs
