"""Resources that the writer has stored or read lately."""

from __future__ import annotations

from collections import OrderedDict
from typing import Any

from rmctl.resources.names import Ref
from rmctl.resources.resource import Resource
from rmctl.store.db.cached_rows import CachedRows
from rmctl.store.db.wakes import Wakes

MOST = 4096
"""At most so many resources are kept; the one that was not used for longest is dropped first."""


class Kept:
    """Spares the passes of a transaction most of their reads: nothing but the writer changes resources.

    Each resource is as the open transaction shows it. Those that it has changed are forgotten if it is undone.
    """

    def __init__(self, most: int = MOST) -> None:
        self._most = most
        self._resources: OrderedDict[Ref, Resource[Any, Any]] = OrderedDict()
        self._refs: dict[str, Ref] = {}
        self._changed: list[Ref] = []
        self._missing: set[Ref] = set()
        self.kinds: set[str] | None = None
        """The kinds of all resources, and maybe some more. None if they have not been read."""
        self.rows = CachedRows()
        self.wakes = Wakes()
        self.queued: set[Ref] = set()
        """Keys whose rows in the queue have changed since the due ones were last read."""

    def find(self, ref: Ref) -> Resource[Any, Any] | None:
        found = self._resources.get(ref)
        if found is not None:
            self._resources.move_to_end(ref)
        return found

    def by_uid(self, uid: str) -> Resource[Any, Any] | None:
        ref = self._refs.get(uid)
        return None if ref is None else self._resources[ref]

    def list_refs(self) -> list[Ref]:
        """The resources that are kept, and those that are known to be missing."""
        return sorted((*self._resources, *self._missing))

    def is_missing(self, ref: Ref) -> bool:
        """Whether it is known that there is no such resource."""
        return ref in self._missing

    def miss(self, ref: Ref) -> None:
        """Remember that there is no such resource."""
        if len(self._missing) >= self._most:
            self._missing.clear()
        self._missing.add(ref)

    def read(self, resource: Resource[Any, Any]) -> None:
        """Keep a resource that was read."""
        self.drop(resource.ref)
        self._missing.discard(resource.ref)
        self._resources[resource.ref] = resource
        self._refs[resource.uid] = resource.ref
        if len(self._resources) > self._most:
            self.drop(next(iter(self._resources)))

    def write(self, resource: Resource[Any, Any]) -> None:
        """Keep a resource that was written."""
        self._changed.append(resource.ref)
        if self.kinds is not None:
            self.kinds.add(resource.ref.kind)
        self.read(resource)

    def drop(self, ref: Ref) -> None:
        known = self._resources.pop(ref, None)
        if known is not None:
            del self._refs[known.uid]

    def remove(self, ref: Ref) -> None:
        """Forget a resource that was removed."""
        self._changed.append(ref)
        self.drop(ref)

    def count_changes(self) -> int:
        """How often the open transaction has written a resource."""
        return len(self._changed)

    def mark(self) -> tuple[int, int, int]:
        """Where a part of the transaction begins."""
        return len(self._changed), self.wakes.mark(), self.rows.mark()

    def undo(self, mark: tuple[int, int, int] = (0, 0, 0)) -> None:
        """Forget what has changed since the mark: it was undone."""
        changed, wakes, rows = mark
        for ref in self._changed[changed:]:
            self.drop(ref)
        del self._changed[changed:]
        self._missing.clear()
        self.wakes.undo(wakes)
        self.rows.undo(rows)

    def committed(self) -> None:
        self._changed.clear()
        self.wakes.committed()
        self.rows.committed()

    def clear(self) -> None:
        """Forget everything: rows were changed past this class."""
        self._resources.clear()
        self._refs.clear()
        self._missing.clear()
        self.rows.clear()
        self.kinds = None
