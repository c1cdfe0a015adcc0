"""Results of prepared queries, each valid until a write that could change it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Mapping
from typing import Any

from rmctl.store.db.scopes import Scope
from rmctl.store.db.statements import ANY_KEY, Statement


class FetchedRows(list[Any]):
    """A fully fetched result with the methods of `Rows`. Unlike `Rows`, it can be read repeatedly."""

    __slots__ = ()

    def all(self) -> list[Any]:
        return list(self)

    def first(self) -> Any:
        return self[0] if self else None

    def scalar_one_or_none(self) -> Any:
        return self[0][0] if self else None

    def scalar_one(self) -> Any:
        return self.first()[0]


class QueryResults:
    """A write evicts the results of the queries that read its table, except those whose key or tags rule it out."""

    def __init__(self) -> None:
        self._results: defaultdict[Statement, dict[Hashable, dict[Hashable, FetchedRows]]] = defaultdict(dict)
        """By query, key and parameters."""
        self._readers: defaultdict[str, set[Statement]] = defaultdict(set)
        """The queries that read each table."""
        self.added = 0
        """The number of results added since `clear`."""

    def find(self, query: Statement, parameters: Mapping[str, Any]) -> FetchedRows | None:
        of_key = self._results[query].get(query.key_of(query.scope(parameters)))
        return None if of_key is None else of_key.get(tuple(parameters.items()))

    def put(self, query: Statement, parameters: Mapping[str, Any], rows: FetchedRows) -> None:
        for table in query.reads():
            self._readers[table].add(query)
        self._results[query].setdefault(query.key_of(query.scope(parameters)), {})[tuple(parameters.items())] = rows
        self.added += 1

    def invalidate(self, table: str, scope: Scope) -> None:
        for query in self._readers.get(table, ()):
            if results := self._results[query]:
                key = query.key_of(scope)
                if key is ANY_KEY:
                    results.clear()
                else:
                    results.pop(key, None)

    def clear(self) -> None:
        self._results.clear()
        self._readers.clear()
        self.added = 0
