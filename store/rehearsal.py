"""Replays the rows that a rehearsal prepared for a resource, provided that the resource has not changed since.

The rows keep the rehearsal's timestamps. Only their revisions and event IDs are assigned in the writer.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Generic, NamedTuple, TypeVar

from rmctl.resources.names import Ref
from rmctl.resources.values import changed
from rmctl.store import changes, events, resources
from rmctl.store.db import tables
from rmctl.store.db.scopes import Scope
from rmctl.store.db.statements import Statement, Values
from rmctl.store.db.transaction import Tx
from rmctl.store.db.write_buffer import Row
from rmctl.store.draft import Draft, Journal
from rmctl.store.errors import Corrupt, RehearsalOutdated
from rmctl.store.notifications import EventRecorded, KeyDue, ResourceWritten, RevisionAdded
from rmctl.store.resource_rows import RESOURCES, AnyResource
from rmctl.store.specs import managed_fields

T = TypeVar("T")
REVISION_COLUMNS = {
    tables.resources.name: "resource_version",
    tables.changes.name: "revision",
    tables.events.name: "revision",
    tables.labels.name: "",
    tables.applied.name: "",
    tables.generations.name: "",
}
"""The tables whose rows can be replayed. Changing a row adds a revision to its resource, except in `applied`."""
MAX_OUTDATED = 500
"""If more resources than this have changed since a rehearsal, it is repeated so as not to hold up the writer."""
MAX_REHEARSALS = 5
REPLAYABLE_NOTIFICATIONS = (EventRecorded, KeyDue, ResourceWritten, RevisionAdded)


class _Number(NamedTuple):
    """A revision or an event ID in a row's values, as the draft assigned it."""

    values: dict[str, Any]
    column: str
    drafted: int


class _Recording(NamedTuple, Generic[T]):
    """The recorded writes for one resource.

    `revisions` and `event_ids` are the numbers that the draft used. `uid` and `owners` are None for a new resource.
    """

    result: T
    uid: str | None
    owners: dict[str, str] | None
    rows: list[Row]
    numbers: list[_Number]
    written: ResourceWritten | None
    events: list[EventRecorded]
    revisions: range
    event_ids: range


class Rehearsal(Generic[T]):
    """The writes of one request, at most one per resource. They are recorded on a draft, and replayed in the writer."""

    def __init__(self, with_resource: Callable[[T, AnyResource], T]) -> None:
        """`with_resource` replaces the drafted resource in a write's result with the stored one."""
        self._with_resource = with_resource
        self._recordings: dict[Ref, _Recording[T]] = {}
        self._snapshot = 0
        self._attempts = 0
        self._touched: set[Ref | str] | None = None

    def begin(self, tx: Tx, refs: Sequence[Ref]) -> None:
        """Call this before the first write of each attempt. Raises RehearsalOutdated."""
        is_usable = bool(self._recordings) and tx.buffer.deferring
        self._touched = changes.touched_since(tx, self._snapshot) if is_usable else None
        if isinstance(tx, Draft):
            self._recordings = {
                ref: recording for ref, recording in self._recordings.items() if not self._is_touched(ref, recording)
            }
            self._snapshot = changes.head(tx)
            self._attempts += 1
            _expect_reads(tx, [ref for ref in refs if ref not in self._recordings])
        elif is_usable:
            outdated = sum(self._is_touched(ref, recording) for ref, recording in self._recordings.items())
            if outdated > MAX_OUTDATED and self._attempts < MAX_REHEARSALS:
                raise RehearsalOutdated
            if self._touched is not None:
                self._touched |= self._find_changed_owners(tx)

    def run(self, tx: Tx, ref: Ref, write: Callable[[], T], is_current: Callable[[], bool]) -> T:
        """Call `write`, or replay its recording if that is still valid.

        `is_current` must return False if anything that `write` read from other resources has changed.
        """
        recording = self._recordings.get(ref)
        if isinstance(tx, Draft):
            if recording is None:
                return self._record(tx, ref, write)
            if recording.written is not None:
                RESOURCES.adopt(tx, recording.written.resource, recording.written.before)
            return recording.result
        if recording is None or self._is_touched(ref, recording):
            return write()
        if recording.uid is None:
            RESOURCES.mark_missing(tx, ref)  # `is_current` may look it up
        if not is_current():
            return write()
        stored = _replay(tx, recording)
        return recording.result if stored is None else self._with_resource(recording.result, stored)

    def _record(self, draft: Draft, ref: Ref, write: Callable[[], T]) -> T:
        revision, event_id = changes.REVISIONS.last(draft), events.IDS.last(draft)
        live = resources.find(draft, ref)
        with draft.journaling() as journal:
            result = write()
        written = [notification for notification in journal.notifications if isinstance(notification, ResourceWritten)]
        if len(written) <= 1 and _is_replayable(journal):
            rows = [row for row in journal.rows if row[0].table != tables.queue.name]
            self._recordings[ref] = _Recording(
                result,
                None if live is None else live.uid,
                None if live is None else managed_fields.texts(draft, live.uid),
                [_with_scope(*row) for row in rows],
                [
                    _Number(values, column, values[column])
                    for statement, values, _ in rows
                    for column in _numbered_columns(statement, values)
                ],
                written[0] if written else None,
                [notification for notification in journal.notifications if isinstance(notification, EventRecorded)],
                range(revision + 1, changes.REVISIONS.last(draft) + 1),
                range(event_id + 1, events.IDS.last(draft) + 1),
            )
        return result

    def _find_changed_owners(self, tx: Tx) -> set[str]:
        """Return the UIDs of the resources whose field managers have changed."""
        recorded = {each.uid: each.owners for each in self._recordings.values() if each.uid is not None}
        stored = managed_fields.texts_by_uid(tx, list(recorded))
        return {uid for uid, owners in recorded.items() if stored.get(uid, {}) != owners}

    def _is_touched(self, ref: Ref, recording: _Recording[T]) -> bool:
        return self._touched is None or ref in self._touched or recording.uid in self._touched


def _expect_reads(draft: Draft, refs: Sequence[Ref]) -> None:
    """Batch the rehearsal's reads, because each statement has to reacquire the GIL from a busy writer."""
    for ref in refs:
        RESOURCES.expect_find(draft.read_set, ref)
    for ref in refs:
        with suppress(Corrupt):  # the write reports it
            if (live := resources.find(draft, ref)) is not None:
                managed_fields.expect_texts(draft.read_set, live.uid)


def _numbered_columns(statement: Statement, values: Values) -> list[str]:
    column = REVISION_COLUMNS[statement.table]
    return [name for name in (column, "id") if name in values] if column in values else []


def _with_scope(statement: Statement, values: Values, about: Scope | None) -> Row:
    """Compute the row's scope in advance. It omits the numbers that the writer will assign."""
    scope, numbered = {**(about or {}), **statement.scope(values)}, _numbered_columns(statement, values)
    return statement, values, {column: value for column, value in scope.items() if column not in numbered}


def _is_replayable(journal: Journal) -> bool:
    """Return True if everything in the journal can be replayed.

    Queue rows are allowed but skipped. They depend on the current state, so `resources.adopt` enqueues the key again.
    """
    return (
        journal.is_complete
        and all(row[0].table in REVISION_COLUMNS or row[0].table == tables.queue.name for row in journal.rows)
        and all(isinstance(notification, REPLAYABLE_NOTIFICATIONS) for notification in journal.notifications)
    )


def _replay(tx: Tx, recording: _Recording[T]) -> AnyResource | None:
    """Write the recorded rows with new revisions and event IDs. Returns the resource if it changed."""
    revisions, event_ids = recording.revisions, recording.event_ids
    shift = changes.REVISIONS.take(tx, len(revisions)) - revisions.start
    id_shift = events.IDS.take(tx, len(event_ids)) - event_ids.start
    for values, column, number in recording.numbers:
        values[column] = number + (id_shift if column == "id" else shift)
    new_uid = recording.written.resource.uid if recording.written and recording.written.before is None else None
    if new_uid is not None:
        RESOURCES.expect_new(tx, new_uid)
    tx.defer_all(recording.rows)
    if new_uid is not None:
        events.cache_titles(tx, new_uid, recording.rows)
    tx.notifications += [RevisionAdded(revision + shift) for revision in revisions[-1:]]
    tx.notifications += recording.events
    if recording.written is None:
        return None
    drafted = recording.written.resource
    stored = changed(drafted, resource_version=drafted.resource_version + shift)
    resources.adopt(tx, stored, recording.written.before)
    return stored
