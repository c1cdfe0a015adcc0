"""A transaction that only pretends to write, so that plans and dry runs never occupy the writer."""

from __future__ import annotations

import sys
from collections.abc import Callable, Hashable
from typing import Any, NamedTuple, TypeVar

from sqlalchemy.sql import Executable

from rmctl.resources.names import Ref
from rmctl.resources.resource import Resource
from rmctl.store.db.kept import Kept
from rmctl.store.db.statements import Statement
from rmctl.store.db.transaction import Parameters, Tx
from rmctl.store.errors import ReadOnly
from rmctl.store.notifications import ResourceWritten

T = TypeVar("T")
AnyResource = Resource[Any, Any]


class Draft(Tx):
    """A read-only snapshot with an in-memory overlay, on which the functions of a real write run unchanged.

    Resources that they create, change or remove are visible to later calls of `resources.find`, `list_all` and
    `labelled`. Writes to all other tables are discarded. `checkpoint` is called before each statement; it may pause
    the draft, or raise to end it.
    """

    kept: _Overlay

    def __init__(self, snapshot: Tx, new_uuid: Callable[[], str], checkpoint: Callable[[], None]) -> None:
        super().__init__(snapshot._pinned, snapshot.now, writable=False, new_uuid=new_uuid, kept=_Overlay())  # noqa: SLF001
        self._checkpoint = checkpoint
        self.new_specs: set[Ref] = set()
        self.buffer.deferring = True  # revisions and event ids then count up in memory; the rollback resets it

    def execute(self, statement: Statement | Executable, parameters: Parameters = None) -> Any:
        self._checkpoint()
        return super().execute(statement, parameters)

    def lookup(self, query: Statement, parameters: dict[str, Any], key: Hashable) -> Any:
        self._checkpoint()
        return super().lookup(query, parameters, key)

    def defer(self, statement: Statement, values: dict[str, Any], *keys: Hashable, certain: bool = True) -> bool:  # noqa: ARG002
        self._checkpoint()
        return True

    def write(self, statement: Statement | Executable, parameters: Parameters = None, owner: str | None = None) -> Any:  # noqa: ARG002
        self._checkpoint()
        return _Discarded()

    def notify(self, value: object) -> None:
        """Listeners and followers never hear of a draft."""
        match value:
            case ResourceWritten(resource=new, before=old) if old is None or old.generation != new.generation:
                self.new_specs.add(new.ref)
            case _:
                pass

    def attempt(self, fn: Callable[[Tx], T]) -> T:  # noqa: ARG002
        """A nested transaction would write for real."""
        raise ReadOnly


class _Discarded(NamedTuple):
    rowcount: int = 1


class _Overlay(Kept):
    """Evicts nothing, and never replaces a drafted resource with its stored version."""

    def __init__(self) -> None:
        super().__init__(sys.maxsize)
        self.drafted: dict[str, dict[Ref, AnyResource | None]] = {}
        """By kind. None stands for a removed resource."""

    def read(self, resource: AnyResource) -> None:
        if self.drafted.get(resource.ref.kind, {}).get(resource.ref, resource) is resource:
            super().read(resource)

    def write(self, resource: AnyResource) -> None:
        self.drafted.setdefault(resource.ref.kind, {})[resource.ref] = resource
        super().write(resource)

    def remove(self, ref: Ref) -> None:
        self.drafted.setdefault(ref.kind, {})[ref] = None
        super().remove(ref)
        self.miss(ref)


def with_drafted(
    tx: Tx, kind: str, stored: tuple[AnyResource, ...], matches: Callable[[AnyResource], bool]
) -> tuple[AnyResource, ...]:
    """The result of a query for one kind, corrected for the writes of a draft. `matches` is the query's condition."""
    drafted = tx.kept.drafted.get(kind) if isinstance(tx, Draft) else None
    if not drafted:
        return stored
    merged = [resource for resource in stored if resource.ref not in drafted]
    merged += [resource for resource in drafted.values() if resource is not None and matches(resource)]
    return tuple(sorted(merged, key=lambda resource: (resource.project, resource.name)))


def has_new_spec(tx: Tx, ref: Ref) -> bool:
    """Whether `tx` is a draft that has created the resource or changed its spec."""
    return isinstance(tx, Draft) and ref in tx.new_specs
