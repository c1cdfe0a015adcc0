"""The ordered log of revisions, which watches, the fleet view and replays read."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from typing import Literal

from sqlalchemy import bindparam, delete, func, insert, select

from rmctl.resources.canonical_json import Document, canonical
from rmctl.resources.names import Ref
from rmctl.store.db.numbering import Numbering
from rmctl.store.db.statements import Statement, prepared
from rmctl.store.db.tables import changes
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import RevisionAdded
from rmctl.store.specs.texts import document_in_log

ChangeType = Literal["ADDED", "MODIFIED", "DELETED"]

REVISIONS = Numbering(changes.c.revision)
_insert = prepared(insert(changes))
_head = prepared(select(func.coalesce(func.max(changes.c.revision), 0)))
_oldest = prepared(select(func.coalesce(func.min(changes.c.revision), 0)))
_touched = prepared(
    select(changes.c.kind, changes.c.name, changes.c.project, changes.c.uid).where(changes.c.revision > bindparam("r"))
)


@dataclass(frozen=True)
class Change:
    """One revision. `document` is the resource as the API shows it after the write."""

    revision: int
    type: ChangeType
    ref: Ref
    uid: str
    document: Document


def append(tx: Tx, type_: ChangeType, ref: Ref, uid: str, document: Document | str) -> int:
    """Append a revision and return its number. A `document` of type str must be JSON without blanks.

    Readers of the log get the number as `resourceVersion` in the metadata of the document.
    """
    revision = REVISIONS.take(tx)
    tx.defer(
        _insert,
        {
            "revision": revision,
            "at": tx.now,
            "type": type_,
            "kind": ref.kind,
            "project": ref.project,
            "name": ref.name,
            "uid": uid,
            "document": document if isinstance(document, str) else canonical(document),
        },
    )
    tx.notify(RevisionAdded(revision))
    return revision


def head(tx: Tx) -> int:
    """The newest revision, 0 in an empty store."""
    return int(tx.execute(_head).scalar_one())


def oldest(tx: Tx) -> int:
    """The oldest revision that is still kept, 0 in an empty store."""
    return int(tx.execute(_oldest).scalar_one())


def touched_since(tx: Tx, revision: int) -> set[Ref | str] | None:
    """The refs and uids of the resources with a later change or event. None if the log does not reach back so far."""
    if not oldest(tx) - 1 <= revision <= head(tx):
        return None
    rows = set(tx.execute(_touched, {"r": revision}).all())
    return {row.uid for row in rows} | {Ref(row.kind, row.name, row.project) for row in rows if row.kind != "event"}


def since(
    tx: Tx, revision: int, *, kind: str | None = None, project: str | None = None, limit: int = 500
) -> tuple[Change, ...]:
    """The first `limit` revisions after `revision`, in order."""
    statement = _since(of_kind=kind is not None, of_project=project is not None)
    rows = tx.execute(statement, {"r": revision, "k": kind, "p": project, "limit": limit}).all()
    return tuple(
        Change(
            row.revision,
            row.type,
            Ref(row.kind, row.name, row.project),
            row.uid,
            _document(tx, row.document, row.revision),
        )
        for row in rows
    )


@cache
def _since(*, of_kind: bool, of_project: bool) -> Statement:
    """Each open watch runs one of these after each commit."""
    query = select(changes).where(changes.c.revision > bindparam("r"))
    if of_kind:
        query = query.where(changes.c.kind == bindparam("k"))
    if of_project:
        query = query.where(changes.c.project == bindparam("p"))
    return prepared(query.order_by(changes.c.revision).limit(bindparam("limit")))


def compact(tx: Tx, keep: int, most: int | None = None) -> int:
    """Delete all but the newest `keep` revisions, and return how many were deleted: `most` at a time, oldest first.

    The newest revision is always kept, so that `head` never goes back.
    """
    limit = head(tx) - max(keep, 1)
    if most is not None:
        limit = min(limit, oldest(tx) + most - 1)
    return int(tx.write(delete(changes).where(changes.c.revision <= limit)).rowcount)


def _document(tx: Tx, text: str, revision: int) -> Document:
    document = document_in_log(tx, text)
    if "metadata" in document:
        document["metadata"]["resourceVersion"] = str(revision)
    return document
