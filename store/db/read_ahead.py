"""Prefetches a large write's lookups in bulk, using the read set recorded by its rehearsal."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from rmctl.resources.resource import ManagedResource
from rmctl.store.db.query_results import FetchedRows, QueryResults
from rmctl.store.db.scopes import Scope
from rmctl.store.db.statements import LOOKUPS_PER_QUERY, Statement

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
        self.resources: dict[str, ManagedResource[Any, Any]] = {}
        """Resources by UID. Their specs and statuses are reused without parsing if the stored JSON is unchanged."""

    def add(self, query: Statement, parameters: dict[str, Any]) -> None:
        lookups, values = self.lookups[query], tuple(parameters.values())
        if self.positions[query].setdefault(values, len(lookups)) == len(lookups):
            lookups.append(Lookup(parameters, values))


class ReadAhead:
    """On a miss, also fetches the lookups that are expected next. Each batch is prefetched at most once.

    A result is valid until the transaction defers a row with its key, or writes anything directly.
    """

    def __init__(self, expected: ReadSet) -> None:
        self.resources = expected.resources
        self._expected = expected
        self._fetched: set[tuple[Statement, int]] = set()
        """The batches that have been fetched, as (query, batch number)."""
        self._results = QueryResults()

    def lookup(self, query: Statement, parameters: dict[str, Any], fetch: Fetch) -> FetchedRows:
        cached = self._results.find(query, parameters)
        if cached is not None:
            return cached
        values = tuple(parameters.values())
        position = self._expected.positions[query].get(values, -1)
        number = position // LOOKUPS_PER_QUERY
        if position >= 0 and (query, number) not in self._fetched:
            self._fetched.add((query, number))
            batch = self._expected.lookups[query][position : (number + 1) * LOOKUPS_PER_QUERY]
        else:
            batch = [Lookup(parameters, values)]
        fetched = list(map(FetchedRows, fetch(query, batch)))
        for lookup, rows in zip(batch, fetched, strict=True):
            self._results.put(query, lookup.parameters, rows)
        return fetched[0]

    def invalidate(self, table: str, scope: Scope) -> None:
        self._results.invalidate(table, scope)

    def clear(self) -> None:
        self._results.clear()
