"""The change log: an ordered list of revisions, read by watches, the fleet view and replays."""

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
class ResourceChange:
    """One revision. `document` is the resource as the API shows it after the write."""

    revision: int
    type: ChangeType
    ref: Ref
    uid: str
    document: Document


def append(tx: Tx, type_: ChangeType, ref: Ref, uid: str, document: Document | str) -> int:
    """Append a revision and return its number. If `document` is a string, it must be compact JSON.

    Readers of the log see the number as `resourceVersion` in the document's metadata.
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
    if (announced := tx.scratch.get(RevisionAdded)) is None:
        tx.notify(tx.scratch.setdefault(RevisionAdded, RevisionAdded(revision)))
    else:
        announced.revision = revision  # listeners need only the newest, and none has seen this one yet
    return revision


def head(tx: Tx) -> int:
    """Return the newest revision, or 0 if the store is empty."""
    return int(tx.execute(_head).scalar_one())


def oldest(tx: Tx) -> int:
    """Return the oldest retained revision, or 0 if the store is empty."""
    return int(tx.execute(_oldest).scalar_one())


def touched_since(tx: Tx, revision: int) -> set[Ref | str] | None:
    """Return the refs and UIDs of the resources that have had a change or an event since `revision`.

    Returns None if `revision` is outside the retained log.
    """
    if not oldest(tx) - 1 <= revision <= head(tx):
        return None
    rows = set(tx.execute(_touched, {"r": revision}).all())
    return {row.uid for row in rows} | {Ref(row.kind, row.name, row.project) for row in rows if row.kind != "event"}


def since(
    tx: Tx, revision: int, *, kind: str | None = None, project: str | None = None, limit: int = 500
) -> tuple[ResourceChange, ...]:
    """Return the first `limit` revisions after `revision`, in order."""
    statement = _since(of_kind=kind is not None, of_project=project is not None)
    rows = tx.execute(statement, {"r": revision, "k": kind, "p": project, "limit": limit}).all()
    return tuple(
        ResourceChange(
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
    """Build and cache the query, which every open watch runs after every commit."""
    query = select(changes).where(changes.c.revision > bindparam("r"))
    if of_kind:
        query = query.where(changes.c.kind == bindparam("k"))
    if of_project:
        query = query.where(changes.c.project == bindparam("p"))
    return prepared(query.order_by(changes.c.revision).limit(bindparam("limit")))


def compact(tx: Tx, keep: int, batch_size: int | None = None) -> int:
    """Delete the oldest revisions, retaining the newest `keep`, and return the number deleted.

    One call deletes at most `batch_size`. The newest revision is always retained, so that `head` never decreases.
    """
    limit = head(tx) - max(keep, 1)
    if batch_size is not None:
        limit = min(limit, oldest(tx) + batch_size - 1)
    return int(tx.write(delete(changes).where(changes.c.revision <= limit)).rowcount)


def _document(tx: Tx, text: str, revision: int) -> Document:
    document = document_in_log(tx, text)
    if "metadata" in document:
        document["metadata"]["resourceVersion"] = str(revision)
    return document
