"""Statements for hot paths: compiled once, and run on the driver's own cursor."""

from __future__ import annotations

import re
from collections import defaultdict, namedtuple
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from functools import cache, partial
from itertools import chain, groupby
from operator import itemgetter
from typing import Any

from sqlalchemy import Dialect, TableClause
from sqlalchemy.sql import ClauseElement
from sqlalchemy.sql.compiler import SQLCompiler
from sqlalchemy.sql.visitors import iterate

from rmctl.store.db.scopes import Scope, pinned_columns, scope_reader

Values = Mapping[str, Any]
Arguments = Callable[[Values], Sequence[Any]]
"""From named values to the arguments of the driver, in the order of the placeholders."""
ROWS_AT_ONCE = (32, 8)
"""Few sizes, so that the driver keeps them all prepared. Old versions of SQLite take 999 values in a statement."""
LOOKUPS_PER_QUERY = 32
INSERT = re.compile(r"(INSERT INTO \w+ \([^()]*\) VALUES )(\([^()]*\))( ON CONFLICT [^?%]*)?")
"""An insert whose parameters are all in its row."""
ANY_KEY, NO_KEY = object(), object()
"""The results of `Statement.key_of` for a write that may affect every result of a query, and none of them."""


class Rows:
    """The result of a query, with the methods of SQLAlchemy's results. Rows have their columns as attributes."""

    __slots__ = ("_cursor", "_make")

    def __init__(self, cursor: Any, make: Any) -> None:
        self._cursor = cursor
        self._make = make

    def __iter__(self) -> Iterator[Any]:
        return map(self._make, self._cursor)

    def all(self) -> list[Any]:
        return list(map(self._make, self._cursor.fetchall()))

    def first(self) -> Any:
        """None if there is no row."""
        row = self._cursor.fetchone()
        self._cursor.close()
        return None if row is None else self._make(row)

    def scalar_one_or_none(self) -> Any:
        row = self._cursor.fetchone()
        self._cursor.close()
        return None if row is None else row[0]

    def scalar_one(self) -> Any:
        """Raises TypeError if there is no row, which is a bug in the statement."""
        row = self._cursor.fetchone()
        self._cursor.close()
        return row[0]


class Statement:
    """A SQLAlchemy Core statement with its compiled forms, one for each database and set of parameter names.

    Core takes some 60 µs an execution to look up the compiled form and to process the result. Neither is needed here:
    all columns are texts and numbers, which the driver returns as they are.
    """

    __slots__ = ("_forms", "_key", "_make", "_reads", "_tags", "batchable", "element", "scope", "single_row", "table")

    def __init__(
        self,
        element: ClauseElement,
        *,
        key: Sequence[str] = (),
        tags: Scope | None = None,
        batchable: bool = False,
        single_row: bool = True,
    ) -> None:
        """A query with `key` columns does not flush deferred rows that have other values in them, or other `tags`.

        Raises ValueError if the query could return such a row, because it does not filter by its key.
        """
        if key and (unpinned := set(key) - set(pinned_columns(element))):
            raise ValueError(f"the query does not filter by its key columns {sorted(unpinned)}")
        assert key or not batchable, "read-ahead results are invalidated by key"
        self.element = element
        self.scope = scope_reader(element) if key or element.is_dml else lambda _values: {}
        self._key = itemgetter(*key) if key else lambda _scope: ANY_KEY
        self._tags = tuple((tags or {}).items())
        self.batchable = batchable
        """Whether the query may be read ahead with `run_each`, which does not keep the order of its rows."""
        self.single_row = single_row
        """Whether the write changes exactly one row if it is deferred."""
        self.table: str = "" if element.is_select else element.table.name  # type: ignore[attr-defined]
        """The table that the statement writes to; empty for a query."""
        self._forms: dict[str, dict[tuple[str, ...], tuple[str, Arguments]]] = defaultdict(dict)
        self._make: Any = None
        self._reads: frozenset[str] | None = None

    def reads(self) -> frozenset[str]:
        """The tables of a query, and those of its subqueries."""
        if self._reads is None:
            self._reads = frozenset(one.name for one in iterate(self.element) if isinstance(one, TableClause))
        return self._reads

    def key_of(self, scope: Scope) -> Hashable:
        """The value of this query's key in a scope, or ANY_KEY or NO_KEY."""
        for tag, value in self._tags:
            if scope.get(tag, value) != value:
                return NO_KEY
        try:
            key: Hashable = self._key(scope)
        except KeyError:
            return ANY_KEY
        return key

    def run_all(self, connection: Any, dialect: Dialect, rows: Sequence[Values]) -> int:
        """Run a write for each of the values, which may name different columns. Returns how many rows it changed."""
        changed = 0
        for names, alike in groupby(rows, tuple):
            sql, arguments = self._forms[dialect.name].get(names) or self._form(dialect, names)
            left = list(map(arguments, alike))
            for size, longer in _longer_inserts(sql, dialect.name):
                while len(left) >= size:
                    changed += connection.execute(longer, list(chain(*left[:size]))).rowcount
                    del left[:size]
            if left:
                changed += connection.executemany(sql, left).rowcount
        return changed

    def run(self, connection: Any, dialect: Dialect, values: dict[str, Any] | Sequence[Values] | None) -> Any:
        """The rows of a query, or else the cursor of the driver, which has `rowcount`."""
        if values is None or isinstance(values, dict):
            given: Values = values or {}
            names = tuple(given)
            sql, arguments = self._forms[dialect.name].get(names) or self._form(dialect, names)
            cursor = connection.execute(sql, arguments(given))
        else:
            rows: Sequence[Values] = values
            names = tuple(rows[0])
            sql, arguments = self._forms[dialect.name].get(names) or self._form(dialect, names)
            cursor = connection.executemany(sql, map(arguments, rows))
        if self.table:
            return cursor
        if self._make is None:
            self._make = _row_maker([column[0] for column in cursor.description])
        return Rows(cursor, self._make)

    def run_each(self, connection: Any, dialect: Dialect, lookups: Sequence[dict[str, Any]]) -> list[list[Any]]:
        """The rows of a query for each of up to LOOKUPS_PER_QUERY values, in a single statement."""
        if len(lookups) == 1:
            return [self.run(connection, dialect, lookups[0]).all()]
        names = tuple(lookups[0])
        sql, arguments = self._forms[dialect.name].get(names) or self._form(dialect, names)
        padded = [*lookups, *[lookups[0]] * (LOOKUPS_PER_QUERY - len(lookups))]
        cursor = connection.execute(_union(sql), list(chain.from_iterable(map(arguments, padded))))
        if self._make is None:
            self._make = _row_maker([column[0] for column in cursor.description[1:]])
        results: list[list[Any]] = [[] for _ in padded]
        for row in cursor.fetchall():
            results[row[0]].append(self._make(row[1:]))
        return results[: len(lookups)]

    def _form(self, dialect: Dialect, given: tuple[str, ...]) -> tuple[str, Arguments]:
        keys = None if self.element.is_select else list(given)  # type: ignore[attr-defined]
        compiled = self.element.compile(dialect=dialect, column_keys=keys)
        assert isinstance(compiled, SQLCompiler)
        names = tuple(compiled.positiontup or ())
        form = str(compiled), _arguments(names, given, compiled.construct_params(_check=False))
        self._forms[dialect.name][given] = form
        return form


prepared = Statement
"""Call it once, at import, for a statement that a function runs often."""


@cache
def _longer_inserts(sql: str, dialect: str) -> tuple[tuple[int, str], ...]:
    """The forms of an insert for several rows: `executemany` hands the interpreter over twice for each row.

    PostgreSQL refuses an upsert that affects a row twice, so its upserts stay in the pipeline of `executemany`.
    """
    found = INSERT.fullmatch(sql)
    if found is None or (found[3] and dialect != "sqlite"):
        return ()
    return tuple((size, found[1] + ", ".join([found[2]] * size) + (found[3] or "")) for size in ROWS_AT_ONCE)


@cache
def _union(query: str) -> str:
    """Copies of a query. The first column is the number of the copy that returned the row."""
    return " UNION ALL ".join(f"SELECT {number}, q.* FROM ({query}) AS q" for number in range(LOOKUPS_PER_QUERY))  # noqa: S608


def _arguments(names: tuple[str, ...], given: tuple[str, ...], constants: Values) -> Arguments:
    """`constants` are the values written in the statement itself."""
    if not names:
        return lambda _values: ()
    if not set(names) <= set(given):
        fixed = {name: constants[name] for name in names if name not in given}
        ordered = _arguments(names, names, constants)
        return lambda values: ordered({**values, **fixed})
    if len(names) == 1:
        return lambda values: (values[names[0]],)
    return itemgetter(*names)


def _row_maker(columns: Sequence[str]) -> Callable[[Any], Any]:
    """Rows are named tuples. A column hides the tuple method of the same name."""
    base: Any = namedtuple("Row", columns, rename=True)  # type: ignore[misc]  # noqa: PYI024 - the query names the columns

    class Row(base):
        __slots__ = ()

        @property
        def _mapping(self) -> dict[str, Any]:
            return dict(zip(columns, self, strict=True))

    return partial(tuple.__new__, Row)
