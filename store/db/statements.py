"""Prepared statements for hot paths, compiled once and run directly on the driver's cursor."""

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

from rmctl.store.db.scopes import Scope, cascades, pinned_columns, scope_reader

Values = Mapping[str, Any]
Arguments = Callable[[Values], Sequence[Any]]
"""Converts named values to the driver's positional arguments."""
INSERT_BATCH_SIZES = (32, 8)
"""The row counts of multi-row inserts.

There are only a few, so that the driver keeps all of the statements prepared. Old SQLite versions allow at most 999
values per statement.
"""
LOOKUPS_PER_QUERY = 32
INSERT = re.compile(r"(INSERT INTO \w+ \([^()]*\) VALUES )(\([^()]*\))( ON CONFLICT [^?%]*)?")
"""Matches an INSERT whose parameters all appear in its VALUES clause."""
ANY_KEY, NO_KEY = object(), object()
"""Returned by `Statement.key_of` for a write that may affect any of a query's results, or none of them."""


class Rows:
    """A query result that mimics SQLAlchemy's result API. Rows expose their columns as attributes."""

    __slots__ = ("_cursor", "_make")

    def __init__(self, cursor: Any, make: Any) -> None:
        self._cursor = cursor
        self._make = make

    def __iter__(self) -> Iterator[Any]:
        return map(self._make, self._cursor)

    def all(self) -> list[Any]:
        return list(map(self._make, self._cursor.fetchall()))

    def first(self) -> Any:
        """Return the first row, or None if there are no rows."""
        row = self._cursor.fetchone()
        self._cursor.close()
        return None if row is None else self._make(row)

    def scalar_one_or_none(self) -> Any:
        row = self._cursor.fetchone()
        self._cursor.close()
        return None if row is None else row[0]

    def scalar_one(self) -> Any:
        """Return the first value. Raises TypeError if there is no row, which indicates a bug in the statement."""
        row = self._cursor.fetchone()
        self._cursor.close()
        return row[0]


class Statement:
    """A SQLAlchemy Core statement with its compiled forms, cached per dialect and set of parameter names.

    Core spends about 60 µs per execution on looking up the compiled form and processing the result. Neither is needed
    here, because all columns are strings or numbers, which the driver returns unchanged.
    """

    __slots__ = (
        "_forms",
        "_key",
        "_make",
        "_reads",
        "_tags",
        "batchable",
        "cascades",
        "element",
        "scope",
        "single_row",
        "table",
    )

    def __init__(
        self,
        element: ClauseElement,
        *,
        key: Sequence[str] = (),
        tags: Scope | None = None,
        batchable: bool = False,
        single_row: bool = True,
    ) -> None:
        """A query with `key` columns only flushes the deferred rows that match its key values and `tags`.

        Raises ValueError if the query does not filter by its key, because it could then return other rows.
        """
        pinned = pinned_columns(element) if key or element.is_dml else {}  # this compiles a query
        if unpinned := set(key) - set(pinned):
            raise ValueError(f"the query does not filter by its key columns {sorted(unpinned)}")
        assert key or not batchable, "read-ahead results are invalidated by key"
        self.element = element
        self.scope = scope_reader(element, pinned)
        self.cascades = cascades(element)
        self._key = itemgetter(*key) if key else lambda _scope: ANY_KEY
        self._tags = tuple((tags or {}).items())
        self.batchable = batchable
        """Whether the query may be prefetched with `run_each`, which does not preserve row order."""
        self.single_row = single_row
        """Whether the write changes exactly one row if it is deferred."""
        self.table: str = "" if element.is_select else element.table.name  # type: ignore[attr-defined]
        """The table that the statement writes to; empty for a query."""
        self._forms: dict[str, dict[tuple[str, ...], tuple[str, Arguments]]] = defaultdict(dict)
        self._make: Any = None
        self._reads: frozenset[str] | None = None

    def reads(self) -> frozenset[str]:
        """Return the tables that the query and its subqueries read."""
        if self._reads is None:
            self._reads = frozenset(clause.name for clause in iterate(self.element) if isinstance(clause, TableClause))
        return self._reads

    def key_of(self, scope: Scope) -> Hashable:
        """Return this query's key value in a scope: ANY_KEY if the scope leaves it open, NO_KEY if a tag differs."""
        for tag, value in self._tags:
            if scope.get(tag, value) != value:
                return NO_KEY
        try:
            key: Hashable = self._key(scope)
        except KeyError:
            return ANY_KEY
        return key

    def run_all(self, connection: Any, dialect: Dialect, rows: Sequence[Values]) -> list[Any]:
        """Run the write once per row, and return the driver's cursors. Rows may set different columns."""
        cursors = []
        for names, group in groupby(rows, tuple):
            sql, arguments = self._forms[dialect.name].get(names) or self._form(dialect, names)
            pending = list(map(arguments, group))
            for size, multi_row_sql in _multi_row_inserts(sql, dialect.name):
                while len(pending) >= size:
                    cursors.append(connection.execute(multi_row_sql, list(chain(*pending[:size]))))
                    del pending[:size]
            if pending:
                cursors.append(connection.executemany(sql, pending))
        return cursors

    def run(self, connection: Any, dialect: Dialect, values: dict[str, Any] | Sequence[Values] | None) -> Any:
        """Execute the statement. Returns `Rows` for a query, or the driver's cursor (with `rowcount`) for a write."""
        if values is None or isinstance(values, dict):
            params: Values = values or {}
            names = tuple(params)
            sql, arguments = self._forms[dialect.name].get(names) or self._form(dialect, names)
            cursor = connection.execute(sql, arguments(params))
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
        """Run up to LOOKUPS_PER_QUERY lookups in a single statement, and return the rows of each."""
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

    def _form(self, dialect: Dialect, provided: tuple[str, ...]) -> tuple[str, Arguments]:
        keys = None if self.element.is_select else list(provided)  # type: ignore[attr-defined]
        compiled = self.element.compile(dialect=dialect, column_keys=keys)
        assert isinstance(compiled, SQLCompiler)
        names = tuple(compiled.positiontup or ())
        form = str(compiled), _arguments(names, provided, compiled.construct_params(_check=False))
        self._forms[dialect.name][provided] = form
        return form


prepared = Statement
"""Call this once at import time for any statement that runs frequently."""


@cache
def _multi_row_inserts(sql: str, dialect: str) -> tuple[tuple[int, str], ...]:
    """Return multi-row forms of an insert, because `executemany` releases the GIL twice per row.

    PostgreSQL rejects an upsert that affects the same row twice, so its upserts use the `executemany` pipeline instead.
    """
    match = INSERT.fullmatch(sql)
    if match is None or (match[3] and dialect != "sqlite"):
        return ()
    return tuple((size, match[1] + ", ".join([match[2]] * size) + (match[3] or "")) for size in INSERT_BATCH_SIZES)


@cache
def _union(query: str) -> str:
    """Combine copies of a query with UNION ALL. The first column identifies the copy that returned the row."""
    return " UNION ALL ".join(f"SELECT {number}, q.* FROM ({query}) AS q" for number in range(LOOKUPS_PER_QUERY))  # noqa: S608


def _arguments(names: tuple[str, ...], provided: tuple[str, ...], constants: Values) -> Arguments:
    """Build the argument mapper. `constants` holds the literal values in the statement itself."""
    if not names:
        return lambda _values: ()
    if not set(names) <= set(provided):
        fixed = {name: constants[name] for name in names if name not in provided}
        ordered = _arguments(names, names, constants)
        return lambda values: ordered({**values, **fixed})
    if len(names) == 1:
        return lambda values: (values[names[0]],)
    return itemgetter(*names)


def _row_maker(columns: Sequence[str]) -> Callable[[Any], Any]:
    """Return a named tuple factory for rows. A column shadows any tuple method with the same name."""
    base: Any = namedtuple("Row", columns, rename=True)  # type: ignore[misc]  # noqa: PYI024 - the query names the columns

    class Row(base):
        __slots__ = ()

        @property
        def _mapping(self) -> dict[str, Any]:
            return dict(zip(columns, self, strict=True))

    return partial(tuple.__new__, Row)
