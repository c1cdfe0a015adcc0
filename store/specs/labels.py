"""Labels of resources, in a table of their own so that selectors can use an index."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sqlalchemy import Select, Table, bindparam, delete, insert, select

from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import labels as table
from rmctl.store.db.transaction import Tx

_delete = prepared(delete(table).where(table.c.uid == bindparam("u")), single_row=False)
_insert = prepared(insert(table))


def replace(tx: Tx, uid: str, kind: str, labels: Mapping[str, str], before: Mapping[str, str]) -> None:
    if before:
        tx.defer(_delete, {"u": uid}, uid)
    for key, value in labels.items():
        tx.defer(_insert, {"uid": uid, "key": key, "value": value, "kind": kind}, uid)


def list_name(kind: str, key: str, value: str) -> str:
    """The name under which the resources of a kind with this label are cached."""
    return f"{kind} {key}={value}"


def parse_list_name(name: str) -> tuple[str, str, str]:
    """(kind, key, value)"""
    kind, _, label = name.partition(" ")
    key, _, value = label.partition("=")
    return kind, key, value


def select_labelled(resources: Table) -> Select[Any]:
    """A query for the resources of kind :k with label :l = :v, by name."""
    return (
        select(resources)
        .join(table, table.c.uid == resources.c.uid)
        .where(table.c.kind == bindparam("k"), table.c.key == bindparam("l"), table.c.value == bindparam("v"))
        .order_by(resources.c.name)
    )
