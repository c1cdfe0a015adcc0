"""A transaction that simulates its writes in memory, so that plans and dry runs never block the writer."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeVar

from sqlalchemy.sql import Executable

from rmctl.resources.resource import ManagedResource
from rmctl.store.db.cache import DraftCache
from rmctl.store.db.read_ahead import ReadAhead, ReadSet
from rmctl.store.db.scopes import Scope
from rmctl.store.db.statements import Statement
from rmctl.store.db.transaction import Parameters, Tx
from rmctl.store.errors import ReadOnly

T = TypeVar("T")
AnyResource = ManagedResource[Any, Any]
CARRIED_TABLES = ("generations", "meta")
"""Controllers read these to recognize an undo, and to find secrets."""


@dataclass
class Journal:
    """A record of a draft's `defer` calls and notifications. A direct write marks it as incomplete."""

    rows: list[tuple[Statement, dict[str, Any], Scope | None]] = field(default_factory=list)
    notifications: list[object] = field(default_factory=list)
    is_complete: bool = True


class Draft(Tx):
    """A read-only snapshot with an in-memory overlay, on which real write functions run unchanged.

    Resources that those functions create, change or remove are visible to later calls of `resources.find`, `list_all`
    and `labelled`. Writes to all other tables are discarded. `checkpoint` is called before each statement, and may
    pause the draft or raise to abort it. `read_set` collects the lookups, so that the real write or another draft can
    prefetch them.
    """

    cache: DraftCache

    def __init__(
        self, snapshot: Tx, new_uuid: Callable[[], str], checkpoint: Callable[[], None], read_set: ReadSet | None = None
    ) -> None:
        self.read_set = read_set or ReadSet()
        pinned, cache = snapshot._pinned, DraftCache(self.read_set.resources)  # noqa: SLF001
        super().__init__(pinned, snapshot.now, writable=False, new_uuid=new_uuid, watches=snapshot.watches, cache=cache)
        self.read_ahead = ReadAhead(self.read_set)
        self.snapshot, self.checkpoint = snapshot, checkpoint
        self.other_rows: list[tuple[Statement, dict[str, Any]]] = []
        """The discarded writes to `CARRIED_TABLES`."""
        self._journal: Journal | None = None
        self.buffer.deferring = True  # revisions and event ids are then allocated in memory; rollback resets this

    @contextmanager
    def journaling(self) -> Iterator[Journal]:
        self._journal = Journal()
        try:
            yield self._journal
        finally:
            self._journal = None

    def execute(self, statement: Statement | Executable, parameters: Parameters = None) -> Any:
        self.checkpoint()
        if isinstance(statement, Statement) and statement.batchable and isinstance(parameters, dict):
            self.read_set.add(statement, parameters)
        return super().execute(statement, parameters)

    def defer(
        self,
        statement: Statement,
        values: dict[str, Any],
        about: Scope | None = None,
        *,
        certain: bool = True,  # noqa: ARG002
    ) -> bool:
        self.checkpoint()
        self._carry(statement, values)
        if self._journal is not None:
            self._journal.rows.append((statement, values, about))
        return True

    def _carry(self, statement: object, values: Parameters) -> None:
        if isinstance(statement, Statement) and statement.table in CARRIED_TABLES and isinstance(values, dict):
            self.other_rows.append((statement, values))

    def write(self, statement: Statement | Executable, parameters: Parameters = None, scopes: object = ()) -> Any:  # noqa: ARG002
        self.checkpoint()
        self._carry(statement, parameters)
        if self._journal is not None:
            self._journal.is_complete = False
        return _Discarded()

    def notify(self, notification: object) -> None:
        """Record the notification in the journal. It is never delivered to listeners or followers."""
        if self._journal is not None:
            self._journal.notifications.append(notification)

    def attempt(self, fn: Callable[[Tx], T]) -> T:  # noqa: ARG002
        """Always raise ReadOnly, because a subtransaction would write to the database."""
        raise ReadOnly


class _Discarded(NamedTuple):
    rowcount: int = 1


def attempt_on_any(tx: Tx, fn: Callable[[Tx], T]) -> T:
    """Like `Tx.attempt`, but also for a draft that is not journaling."""
    if not isinstance(tx, Draft):
        return tx.attempt(fn)
    roll_back, carried = tx.cache.savepoint(), len(tx.other_rows)
    try:
        return fn(tx)
    except Exception:
        roll_back()
        del tx.other_rows[carried:]
        tx.scratch.clear()
        raise


def with_drafted(
    tx: Tx, kind: str, stored: tuple[AnyResource, ...], matches: Callable[[AnyResource], bool]
) -> tuple[AnyResource, ...]:
    """Overlay a draft's writes on the result of a query for one kind. `matches` is the query's condition."""
    drafted = tx.cache.drafted.get(kind) if isinstance(tx, Draft) else None
    if not drafted:
        return stored
    merged = [resource for resource in stored if resource.ref not in drafted]
    merged += [resource for resource in drafted.values() if resource is not None and matches(resource)]
    return tuple(sorted(merged, key=lambda resource: (resource.project, resource.name)))
