"""The writer's cache, accessed through `CachedResources`, `CachedTable` and `Tx.execute`."""

from __future__ import annotations

import sys
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import Any

from rmctl.resources.names import Ref
from rmctl.resources.resource import ManagedResource
from rmctl.store.db.query_results import FetchedRows, QueryResults
from rmctl.store.db.scopes import Scope
from rmctl.store.db.statements import Statement

AnyResource = ManagedResource[Any, Any]
Mark = tuple[int, int]
MAX_ENTRIES = 4096
"""The maximum number of cached resources, and separately of cached lists per table."""
MAX_RESULTS = 16384
MAX_RESULT_ROWS = 16
MAX_RESULT_TEXT = 2048
"""The maximum total length of the strings in a cached query result."""
KEY_COLUMNS: dict[str, str] = {}
"""The cache key column of each table. Declaring a `CachedTable` adds an entry."""


class Cache:
    """Mirrors the database as the open transaction sees it, which is safe because only the writer modifies it.

    A rollback evicts the entries that it may have invalidated; it never restores old values.
    """

    def __init__(self, capacity: int = MAX_ENTRIES) -> None:
        self._capacity = capacity
        self._resources: OrderedDict[Ref, AnyResource] = OrderedDict()
        self._refs: dict[str, Ref] = {}
        self._missing: set[Ref] = set()
        self._kinds: set[str] | None = None
        self._lists: defaultdict[str, OrderedDict[Hashable, Any]] = defaultdict(OrderedDict)
        self.results = QueryResults()
        self.numbers: dict[str, int] = {}
        """The last row number of each numbered table."""
        self.subscribed_kinds: frozenset[str] | None = None
        self._has_writes = False
        self.written: list[Ref] = []
        """One entry per resource write in the open transaction."""
        self._listed: list[tuple[str, Hashable]] = []
        self._was_cleared = False

    def find(self, ref: Ref) -> AnyResource | None:
        resource = self._resources.get(ref)
        if resource is not None:
            self._resources.move_to_end(ref)
        return resource

    def find_all(self, refs: Sequence[Ref]) -> tuple[AnyResource, ...] | None:
        """Return the resources, or None unless all of them are cached."""
        resources = self._resources
        try:
            for ref in refs:
                resources.move_to_end(ref)
        except KeyError:
            return None
        return tuple(map(resources.__getitem__, refs))

    def by_uid(self, uid: str) -> AnyResource | None:
        ref = self._refs.get(uid)
        return None if ref is None else self._resources[ref]

    def is_missing(self, ref: Ref) -> bool:
        return ref in self._missing or (self._kinds is not None and ref.kind not in self._kinds)

    def may_have_kind(self, kind: str, load_kinds: Callable[[], Iterable[str]]) -> bool:
        """Return False only if no resource of this kind exists."""
        if self._kinds is None:  # a rollback may restore resources that this transaction deleted
            self._kinds = {*load_kinds(), *(ref.kind for ref in self.written)}
        return kind in self._kinds

    def put(self, resource: AnyResource) -> None:
        self._evict(resource.ref)
        self._missing.discard(resource.ref)
        self._resources[resource.ref] = resource
        self._refs[resource.uid] = resource.ref
        if len(self._resources) > self._capacity:
            self._evict(next(iter(self._resources)))

    def put_missing(self, ref: Ref) -> None:
        if len(self._missing) >= self._capacity:
            self._missing.clear()
        self._missing.add(ref)

    def record_write(self, ref: Ref, resource: AnyResource | None) -> None:
        """Record a write to a resource. `resource` is None for a deletion."""
        self.written.append(ref)
        if self._kinds is not None:
            self._kinds.add(ref.kind)
        if resource is None:
            self._evict(ref)
        else:
            self.put(resource)

    def _evict(self, ref: Ref) -> None:
        resource = self._resources.pop(ref, None)
        if resource is not None:
            del self._refs[resource.uid]

    def find_list(self, name: str, key: Hashable) -> Any:
        """Return the cached list, or None on a cache miss."""
        return self._lists[name].get(key)

    peek_list = find_list
    """For a caller that only keeps a cached list up to date, so that a subclass need not load it."""

    def put_list(self, name: str, key: Hashable, rows: tuple[Any, ...]) -> None:
        self._listed.append((name, key))
        lists = self._lists[name]
        lists[key] = rows
        if len(lists) > self._capacity:
            lists.popitem(last=False)

    def evict_list(self, name: str, key: Hashable) -> None:
        self._lists[name].pop(key, None)

    def put_result(self, query: Statement, parameters: Mapping[str, Any], rows: FetchedRows) -> None:
        """Cache a query's result if it is small."""
        if len(rows) <= MAX_RESULT_ROWS and _text_length(rows) <= MAX_RESULT_TEXT:
            if self.results.added >= MAX_RESULTS:
                self.results.clear()
            self.results.put(query, parameters, rows)

    def put_number(self, table: str, last: int | None) -> None:
        """Record that row numbers were taken. None evicts the table's last number."""
        self._has_writes = True
        if last is None:
            self.numbers.pop(table, None)
        else:
            self.numbers[table] = last

    def put_subscribed_kinds(self, kinds: frozenset[str]) -> None:
        self.subscribed_kinds = kinds

    def invalidate(self, table: str, scope: Scope) -> None:
        """Evict every list and query result that a write with this scope may have changed."""
        self._has_writes = True
        if self.results.added:
            self.results.invalidate(table, scope)
        if column := KEY_COLUMNS.get(table):
            if column in scope:
                self._lists[table].pop(scope[column], None)
            else:
                self._lists[table].clear()

    def keys(self) -> list[Ref | tuple[str, Hashable]]:
        """Return the refs of all cached or missing resources, then the name and key of each list."""
        lists = [(name, key) for name, entries in self._lists.items() for key in entries]
        return [*sorted((*self._resources, *self._missing)), *lists]

    def mark(self) -> Mark:
        """Return a position that `undo` can roll back to."""
        return len(self.written), len(self._listed)

    def undo(self, mark: Mark = (0, 0)) -> None:
        written, listed = mark
        for ref in self.written[written:]:
            self._evict(ref)
        for name, key in self._listed[listed:]:
            self.evict_list(name, key)
        del self.written[written:], self._listed[listed:]
        self._missing.clear()
        if self._has_writes:
            self.results.clear()
            self.numbers.clear()
            self.subscribed_kinds = None
        if self._was_cleared:  # anything that was read since then may reflect a write that is now undone
            self.clear()

    def committed(self) -> None:
        self.written.clear()
        self._listed.clear()
        self._was_cleared = self._has_writes = False

    def clear(self) -> None:
        """Evict everything, because resources may have changed in unknown ways."""
        self._resources.clear()
        self._refs.clear()
        self._missing.clear()
        self._lists.clear()
        self.results.clear()
        self.numbers.clear()
        self.subscribed_kinds = None
        self._kinds, self._was_cleared = None, True


def _text_length(rows: FetchedRows) -> int:
    return sum(len(value) for row in rows for value in row if isinstance(value, str | bytes))


class NullCache(Cache):
    """A no-op cache for snapshots, so that every read goes to the database."""

    def may_have_kind(self, kind: str, load_kinds: Callable[[], Iterable[str]]) -> bool:  # noqa: ARG002
        return True

    def put(self, resource: AnyResource) -> None: ...

    def put_missing(self, ref: Ref) -> None: ...

    def record_write(self, ref: Ref, resource: AnyResource | None) -> None: ...

    def put_list(self, name: str, key: Hashable, rows: tuple[Any, ...]) -> None: ...

    def put_result(self, query: Statement, parameters: Mapping[str, Any], rows: FetchedRows) -> None: ...

    def put_number(self, table: str, last: int | None) -> None: ...

    def put_subscribed_kinds(self, kinds: frozenset[str]) -> None: ...


NO_CACHE = NullCache()


class DraftCache(Cache):
    """Holds a draft's writes. It never evicts a resource, and never replaces a drafted one with its stored version."""

    def __init__(self, stored: dict[str, AnyResource]) -> None:
        """`stored` collects the resources read from the database, keyed by UID."""
        super().__init__(sys.maxsize)
        self.drafted: defaultdict[str, dict[Ref, AnyResource | None]] = defaultdict(dict)
        """Drafted writes by kind. A value of None means that the resource was deleted."""
        self._stored = stored

    def put(self, resource: AnyResource) -> None:
        drafted = self.drafted[resource.ref.kind]
        if resource.ref not in drafted:
            self._stored[resource.uid] = resource
        if drafted.get(resource.ref, resource) is resource:
            super().put(resource)

    def record_write(self, ref: Ref, resource: AnyResource | None) -> None:
        self.drafted[ref.kind][ref] = resource
        super().record_write(ref, resource)
        if resource is None:
            self.put_missing(ref)

    def savepoint(self) -> Callable[[], None]:
        """Return a function that discards all later writes. Unlike `undo`, it has no database to fall back on."""
        drafted = {kind: dict(writes) for kind, writes in self.drafted.items()}
        lists = {name: entries.copy() for name, entries in self._lists.items()}
        count = len(self.written)

        def roll_back() -> None:
            self.drafted = defaultdict(dict, drafted)
            self._lists = defaultdict(OrderedDict, lists)
            for ref in self.written[count:]:
                self._evict(ref)
                self._missing.discard(ref)
                if ref in self.drafted[ref.kind]:
                    self.record_write(ref, self.drafted[ref.kind][ref])
            del self.written[count:]

        return roll_back
