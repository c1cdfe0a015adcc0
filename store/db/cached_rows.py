"""Rows that the writer has read or written lately, as values, by the resource or node that they belong to."""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from typing import Any

MOST = 4096
"""At most so many lists of each table are kept."""
OWNERS = {
    "allocations": ("uid", "b_uid"),
    "instances": ("uid", "b_uid"),
    "effects": ("uid", "b_uid"),
    "events": ("uid",),
    "node_scalars": ("node", "n"),
    "node_blocks": ("node", "n"),
    "node_facts": ("node", "b_node"),
    "catalogs": ("pool", "b_pool"),
}
"""The tables whose rows are kept, and the parameters of statements that name the owner of the rows."""


class CachedRows:
    """Spares passes the queries for claims, instances, effects and facts: nothing but the writer changes them.

    A write to a table drops the lists of the owners that it names, or else all lists of the table. Functions that know
    the new list put it back.
    """

    def __init__(self, most: int = MOST) -> None:
        self._most = most
        self._lists: defaultdict[str, OrderedDict[str, Any]] = defaultdict(OrderedDict)
        """By table and owner. A plain dict would search for its oldest entry past all that were dropped."""
        self._put: list[tuple[str, str]] = []
        """What was put since the transaction began."""

    def find(self, table: str, owner: str) -> Any:
        """None if the rows are not known."""
        return self._lists[table].get(owner)

    def list_keys(self) -> list[tuple[str, str]]:
        """The table and the owner of each list."""
        return [(table, owner) for table, lists in self._lists.items() for owner in lists]

    def put(self, table: str, owner: str, rows: Any) -> None:
        self._put.append((table, owner))
        lists = self._lists[table]
        lists[owner] = rows
        if len(lists) > self._most:
            lists.popitem(last=False)

    def drop(self, table: str, owner: str) -> None:
        self._lists[table].pop(owner, None)

    def drop_all(self, table: str) -> None:
        self._lists[table].clear()

    def written(self, table: str, parameters: Any, owner: str | None) -> None:
        """Drop the rows of the owner, or else those that a statement with these parameters may have changed."""
        if owner is not None:
            self.drop(table, owner)
            return
        for values in (parameters,) if isinstance(parameters, dict) else parameters or ({},):
            named = next((values[name] for name in OWNERS[table] if name in values), None)
            if named is None:
                self.drop_all(table)
                return
            self.drop(table, named)

    def mark(self) -> int:
        """Where a part of the transaction begins."""
        return len(self._put)

    def undo(self, mark: int) -> None:
        """Drop every list that was put since the mark."""
        for table, owner in self._put[mark:]:
            self.drop(table, owner)
        del self._put[mark:]

    def committed(self) -> None:
        self._put.clear()

    def clear(self) -> None:
        self._lists.clear()
