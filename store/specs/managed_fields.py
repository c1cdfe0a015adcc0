"""The fields that each field manager owns, and its last applied document, which is the base of a three-way merge."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence

from sqlalchemy import bindparam, delete, select
from sqlalchemy.dialects.sqlite import insert

from rmctl.resources.canonical_json import Document, canonical
from rmctl.store.db.read_ahead import ReadSet
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import applied as table
from rmctl.store.db.transaction import Tx

LAST_APPLIED_PREFIX = "\x01"
"""The manager name prefix for the row that holds a manager's last applied document. Real names cannot contain it."""
UIDS_PER_QUERY = 1000

_find = prepared(
    select(table.c.document).where(table.c.uid == bindparam("u"), table.c.manager == bindparam("m")),
    key=["uid", "manager"],
)
_all = prepared(
    select(table.c.manager, table.c.document).where(table.c.uid == bindparam("u")), key=["uid"], batchable=True
)
_of_uids = select(table.c.uid, table.c.manager, table.c.document).where(
    table.c.uid.in_(bindparam("uids", expanding=True))
)
_put = insert(table)
_upsert = prepared(
    _put.on_conflict_do_update(
        index_elements=["uid", "manager"], set_={"document": _put.excluded.document, "at": _put.excluded.at}
    )
)


def find(tx: Tx, uid: str, manager: str) -> Document | None:
    text = tx.execute(_find, {"u": uid, "m": manager}).scalar_one_or_none()
    if text is None:
        return None
    document: Document = json.loads(text)
    return document


def put(tx: Tx, uid: str, manager: str, document: Document) -> None:
    put_texts(tx, uid, {manager: canonical(document)})


def put_texts(tx: Tx, uid: str, rows: Mapping[str, str]) -> None:
    """Store one document per manager. The documents must already be canonical JSON."""
    for manager, text in rows.items():
        tx.defer(_upsert, {"uid": uid, "manager": manager, "document": text, "at": tx.now})


def drop_all(tx: Tx, uid: str) -> None:
    tx.write(delete(table).where(table.c.uid == uid))


def texts(tx: Tx, uid: str) -> dict[str, str]:
    """Return the same rows as `everything`, as unparsed JSON."""
    return dict(sorted(tx.execute(_all, {"u": uid})))


def texts_by_uid(tx: Tx, uids: Sequence[str]) -> dict[str, dict[str, str]]:
    """Return `texts` for many resources. Those without rows are left out."""
    found: dict[str, dict[str, str]] = {}
    for start in range(0, len(uids), UIDS_PER_QUERY):
        for uid, manager, text in tx.execute(_of_uids, {"uids": uids[start : start + UIDS_PER_QUERY]}).all():
            found.setdefault(uid, {})[manager] = text
    return found


def expect_texts(expected: ReadSet, uid: str) -> None:
    expected.add(_all, {"u": uid})


def managers(tx: Tx, uid: str) -> dict[str, Document]:
    """Return the fields that each manager owns."""
    return parse_managers(texts(tx, uid))


def parse_managers(rows: Mapping[str, str]) -> dict[str, Document]:
    return {manager: json.loads(text) for manager, text in rows.items() if not manager.startswith(LAST_APPLIED_PREFIX)}


def parse_last_applied(rows: Mapping[str, str], manager: str) -> Document:
    """Return a manager's full last applied document, regardless of later changes. Empty if it has never applied."""
    document: Document = json.loads(rows.get(LAST_APPLIED_PREFIX + manager, "{}"))
    return document


def everything(tx: Tx, uid: str) -> dict[str, Document]:
    """Return all rows: each manager's owned fields, and its last applied document under a prefixed name."""
    return {manager: json.loads(text) for manager, text in texts(tx, uid).items()}
