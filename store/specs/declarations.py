"""The last manifest that an owner wrote to each of its children.

An undo restores a child's last applied document, but not its declaration. That is how an owner tells a manifest that
was rolled back from one that it has yet to write.
"""

from __future__ import annotations

import json
from typing import NamedTuple

from sqlalchemy import bindparam, select
from sqlalchemy.dialects.sqlite import insert

from rmctl.resources.canonical_json import canonical, without
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import declarations as table
from rmctl.store.db.tables import resources
from rmctl.store.db.transaction import Tx


class Declaration(NamedTuple):
    digest: str
    generation: int
    """The child's generation after the write."""
    owner_generation: int
    written_at: list[float]
    """The times of the latest writes under `owner_generation`."""
    is_pruned: bool = False
    former_owner: str = ""
    """The `KIND/NAME` of the owner that has released the child. Version 0.6.0 did not record it."""


_find = prepared(select(table.c.document).where(table.c.uid == bindparam("u")), key=["uid"])
_of_children = prepared(
    select(table).join(resources, resources.c.uid == table.c.uid).where(resources.c.owner == bindparam("o"))
)
_insert = insert(table)
_upsert = prepared(_insert.on_conflict_do_update(index_elements=["uid"], set_={"document": _insert.excluded.document}))


def find(tx: Tx, uid: str) -> Declaration | None:
    text = tx.execute(_find, {"u": uid}).scalar_one_or_none()
    return None if text is None else _parse(text)


def list_of_children(tx: Tx, owner_uid: str) -> dict[str, Declaration]:
    """Return the declarations of an owner's children, by UID."""
    return {row.uid: _parse(row.document) for row in tx.execute(_of_children, {"o": owner_uid})}


def put(tx: Tx, uid: str, declaration: Declaration) -> None:
    tx.defer(_upsert, {"uid": uid, "document": canonical(declaration._asdict())})


def _parse(text: str) -> Declaration:
    return Declaration(**without(json.loads(text), "undone_under"))  # stored before 0.8.0
