"""The fields that each field manager holds, and its last applied document: the base of a three-way merge."""

from __future__ import annotations

import json

from sqlalchemy import bindparam, delete, select
from sqlalchemy.dialects.sqlite import insert

from rmctl.resources.canonical_json import Document, canonical
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import applied as table
from rmctl.store.db.transaction import Tx

WHOLE = "\x01"
"""Prefix of a manager's name in rows with its whole last apply. Names of managers cannot contain it."""

_find = prepared(select(table.c.document).where(table.c.uid == bindparam("u"), table.c.manager == bindparam("m")))
_all = prepared(
    select(table.c.manager, table.c.document).where(table.c.uid == bindparam("u")).order_by(table.c.manager)
)
_put = insert(table)
_upsert = prepared(
    _put.on_conflict_do_update(
        index_elements=["uid", "manager"], set_={"document": _put.excluded.document, "at": _put.excluded.at}
    )
)
_delete = prepared(delete(table).where(table.c.uid == bindparam("u"), table.c.manager == bindparam("m")))


def find(tx: Tx, uid: str, manager: str) -> Document | None:
    text = tx.lookup(_find, {"u": uid, "m": manager}, (uid, manager)).scalar_one_or_none()
    if text is None:
        return None
    document: Document = json.loads(text)
    return document


def put(tx: Tx, uid: str, manager: str, document: Document) -> None:
    tx.defer(
        _upsert, {"uid": uid, "manager": manager, "document": canonical(document), "at": tx.now}, uid, (uid, manager)
    )


def forget(tx: Tx, uid: str, manager: str) -> None:
    tx.write(_delete, {"u": uid, "m": manager})


def managers(tx: Tx, uid: str) -> dict[str, Document]:
    """The fields that each manager holds, by manager."""
    rows = tx.lookup(_all, {"u": uid}, uid)
    return {row.manager: json.loads(row.document) for row in rows if not row.manager.startswith(WHOLE)}


def everything(tx: Tx, uid: str) -> dict[str, Document]:
    """The documents of all rows: those of `managers`, and with the prefix WHOLE those of `last_applied`."""
    return {row.manager: json.loads(row.document) for row in tx.execute(_all, {"u": uid})}


def last_applied(tx: Tx, uid: str, manager: str) -> Document:
    """The whole document of a manager's last apply, even if others have changed it since. Empty if it never applied."""
    return find(tx, uid, WHOLE + manager) or {}


def put_last_applied(tx: Tx, uid: str, manager: str, document: Document) -> None:
    if last_applied(tx, uid, manager) != document:
        put(tx, uid, WHOLE + manager, document)
