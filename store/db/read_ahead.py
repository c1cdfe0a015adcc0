"""Prefetches a large write's lookups in bulk, using the read set recorded by its rehearsal."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any, NamedTuple

from rmctl.resources.resource import Resource
from rmctl.store.db.scopes import Scope
from rmctl.store.db.statements import ANY_KEY, LOOKUPS_PER_QUERY, Statement

Values = tuple[Any, ...]


class Lookup(NamedTuple):
    """One execution of a batchable query. `values` distinguishes it from other executions of the same query."""

    parameters: dict[str, Any]
    values: Values


Fetch = Callable[[Statement, Sequence[Lookup]], Sequence[Iterable[Any]]]


class ReadSet:
    """The lookups that a transaction is expected to make, in order. It is only a hint, and holds no results."""

    def __init__(self) -> None:
        self.lookups: defaultdict[Statement, list[Lookup]] = defaultdict(list)
        self.positions: defaultdict[Statement, dict[Values, int]] = defaultdict(dict)
        self.resources: dict[str, Resource[Any, Any]] = {}
        """Resources by UID. Their specs and statuses are reused without parsing if the stored JSON is unchanged."""

    def add(self, query: Statement, parameters: dict[str, Any]) -> None:
        lookups, values = self.lookups[query], tuple(parameters.values())
        if self.positions[query].setdefault(values, len(lookups)) == len(lookups):
            lookups.append(Lookup(parameters, values))


class FetchedRows(list[Any]):
    """A fully fetched result that implements the part of `Rows` used by lookups."""

    __slots__ = ()

    def first(self) -> Any:
        return self[0] if self else None


class ReadAhead:
    """On a miss, also fetches the lookups that are expected next. Each batch is prefetched at most once.

    A result is valid until the transaction defers a row with its key, or writes anything directly.
    """

    def __init__(self, expected: ReadSet) -> None:
        self.resources = expected.resources
        self._expected = expected
        self._fetched: set[tuple[Statement, int]] = set()
        """The batches that have been fetched, as (query, batch number)."""
        self._results: defaultdict[Statement, dict[Hashable, tuple[Values, FetchedRows]]] = defaultdict(dict)
        """Prefetched results, by query and key."""
        self._readers: defaultdict[str, set[Statement]] = defaultdict(set)
        """The queries that read each table."""

    def lookup(self, query: Statement, parameters: dict[str, Any], fetch: Fetch) -> FetchedRows:
        values, results = tuple(parameters.values()), self._results[query]
        cached = results.get(_key(query, parameters))
        if cached is not None and cached[0] == values:
            return cached[1]
        position = self._expected.positions[query].get(values, -1)
        number = position // LOOKUPS_PER_QUERY
        if position >= 0 and (query, number) not in self._fetched:
            self._fetched.add((query, number))
            batch = self._expected.lookups[query][position : (number + 1) * LOOKUPS_PER_QUERY]
        else:
            batch = [Lookup(parameters, values)]
        for table in query.reads():
            self._readers[table].add(query)
        fetched = list(map(FetchedRows, fetch(query, batch)))
        for lookup, rows in zip(batch, fetched, strict=True):
            results[_key(query, lookup.parameters)] = lookup.values, rows
        return fetched[0]

    def invalidate(self, table: str, scope: Scope) -> None:
        for query in self._readers.get(table, ()):
            key = query.key_of(scope)
            if key is ANY_KEY:
                self._results[query].clear()
            else:
                self._results[query].pop(key, None)

    def clear(self) -> None:
        self._results.clear()


def _key(query: Statement, parameters: dict[str, Any]) -> Hashable:
    return query.key_of(query.scope(parameters))
