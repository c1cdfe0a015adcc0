"""Tables that the writer caches, with rows grouped by the resource, node or pool that owns them."""

from __future__ import annotations

import sys
from bisect import bisect_left, insort_left
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Any, Generic, TypeVar

from sqlalchemy import Column, ColumnElement, bindparam, select

from rmctl.store.db.cache import KEY_COLUMNS
from rmctl.store.db.scopes import Scope
from rmctl.store.db.statements import Statement, prepared
from rmctl.store.db.transaction import Tx

T = TypeVar("T")
MAX_PRELOADED_ROWS = 12
TABLES: dict[str, CachedTable[Any]] = {}


class CachedTable(Generic[T]):
    """Caches the rows that share a value of the `key` column, as a tuple of parsed values.

    Any write to the table evicts the rows in its scope, so `Tx.write` and `Tx.defer` are always safe. `put`, `insert`
    and `update` are faster because they keep the rows cached. They take the key from the statement, never from the
    caller. For `put` and `insert`, parsed values must have the primary key and `order_by` columns as attributes.
    """

    def __init__(
        self,
        key: Column[str],
        parse: Callable[[Any], T],
        *,
        order_by: Sequence[str],
        where: Sequence[ColumnElement[bool]] = (),
        max_rows: int = sys.maxsize,
    ) -> None:
        """If a cached list already has `max_rows` rows, `put` evicts it instead of extending it."""
        table = key.table
        assert table.name not in TABLES, f"{table.name} is already cached"
        # PostgreSQL returns ties in any order, and the memory audit would report the difference.
        assert where or set(table.primary_key.columns.keys()) <= {key.name, *order_by}, "the order must be total"
        self._name, self._key, self._parse, self.max_rows = table.name, key.name, parse, max_rows
        self._order, self._identity = attrgetter(*order_by), attrgetter(*table.primary_key.columns.keys())
        self._ordered_by_key = set(order_by) <= set(table.primary_key.columns.keys())
        query = select(table).where(key == bindparam("key"), *where).order_by(*(table.c[name] for name in order_by))
        self._query = prepared(query, key=[key.name])
        self.first_rows = prepared(query.limit(MAX_PRELOADED_ROWS + 1), key=[key.name])
        TABLES[table.name], KEY_COLUMNS[table.name] = self, key.name

    def list(self, tx: Tx, key: str) -> tuple[T, ...]:
        rows: tuple[T, ...] | None = tx.cache.find_list(self._name, key)
        if rows is None:
            rows = tuple(map(self._parse, tx.execute(self._query, {"key": key})))
            tx.cache.put_list(self._name, key, rows)
        return rows

    def preload(self, tx: Tx, key: str, first_rows: Sequence[Any]) -> None:
        """Cache a result of the `first_rows` query, unless the list may have more rows."""
        if len(first_rows) <= min(MAX_PRELOADED_ROWS, self.max_rows):
            tx.cache.put_list(self._name, key, tuple(map(self._parse, first_rows)))

    def fill(self, tx: Tx, key: str, rows: tuple[T, ...]) -> None:
        """Cache a list that the caller has just written in full, in its order."""
        if len(rows) <= self.max_rows:
            tx.cache.put_list(self._name, key, rows)

    def peek(self, tx: Tx, key: str) -> tuple[T, ...] | None:
        """Like `list`, but return None on a cache miss, for callers that have a cheaper query to fall back on."""
        rows: tuple[T, ...] | None = tx.cache.find_list(self._name, key)
        return rows

    def search(self, rows: Sequence[T], order: Any) -> T | None:
        """Find a row by bisection. `order` is its value in the `order_by` column."""
        position = bisect_left(rows, order, key=self._order)
        return rows[position] if position < len(rows) and self._order(rows[position]) == order else None

    def put(self, tx: Tx, statement: Statement, values: dict[str, Any], row: T, about: Scope | None = None) -> None:
        """Run a statement that is guaranteed to store `row`, replacing any row with the same primary key."""
        key = statement.scope(values)[self._key]
        rows = self.peek(tx, key)
        tx.defer(statement, values, about)
        if rows is not None and len(rows) < self.max_rows:
            others = [*self._without(rows, row)]
            insort_left(others, row, key=self._order)
            tx.cache.put_list(self._name, key, tuple(others))

    def append(self, tx: Tx, statement: Statement, values: dict[str, Any], row: T, about: Scope | None = None) -> None:
        """Like `put`, but faster, for a new row that is last in its list."""
        key = values[self._key]
        rows = tx.cache.find_list(self._name, key)
        tx.defer(statement, values, about)
        if rows is not None and len(rows) < self.max_rows:
            tx.cache.put_list(self._name, key, (*rows, row))

    def remove(self, tx: Tx, statement: Statement, values: dict[str, Any], row: T, about: Scope | None = None) -> None:
        """Run a statement that is guaranteed to delete `row`, and no other."""
        key = statement.scope(values)[self._key]
        rows = self.peek(tx, key)
        tx.defer(statement, values, about)
        if rows is not None:
            tx.cache.put_list(self._name, key, self._without(rows, row))

    def _without(self, rows: tuple[T, ...], row: T) -> tuple[T, ...]:
        """Drop the row with the same primary key, if any. It is usually found by bisection."""
        identity, position = self._identity(row), bisect_left(rows, self._order(row), key=self._order)
        if position < len(rows) and self._identity(rows[position]) == identity:
            return rows[:position] + rows[position + 1 :]
        if self._ordered_by_key or identity not in map(self._identity, rows):
            return rows
        return tuple(other for other in rows if self._identity(other) != identity)

    def insert(self, tx: Tx, statement: Statement, values: dict[str, Any], row: T) -> bool:
        """Run a statement that stores `row` unless its primary key exists. Returns True if it was inserted."""
        rows = self.peek(tx, statement.scope(values)[self._key])
        if rows is None or self._identity(row) in map(self._identity, rows):
            return tx.defer(statement, values, certain=False)
        self.put(tx, statement, values, row)
        return True

    def update(
        self, tx: Tx, statement: Statement, values: dict[str, Any], where: Callable[[T], bool], change: Callable[[T], T]
    ) -> bool:
        """Run a conditional update of one row, and return True if it matched.

        `where` must accept a row only if the statement is guaranteed to match it. Otherwise the database decides.
        """
        key = statement.scope(values)[self._key]
        rows = self.peek(tx, key) or ()
        for position, row in enumerate(rows):
            if where(row):
                tx.defer(statement, values)
                tx.cache.put_list(self._name, key, (*rows[:position], change(row), *rows[position + 1 :]))
                return True
        return tx.defer(statement, values, certain=False)
