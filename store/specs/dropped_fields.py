"""The fields of each custom resource's stored spec that its definition's model does not have."""

from __future__ import annotations

from typing import NamedTuple

from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx

PREFIX = "dropped-fields/"


class DroppedFields(NamedTuple):
    """Both are lists of paths. `accepted` were already dropped when the resource's first record was written."""

    accepted: list[str]
    reported: list[str]


def find(tx: Tx, uid: str) -> DroppedFields | None:
    fields = meta.find(tx, PREFIX + uid)
    return None if fields is None else DroppedFields(*fields)


def put(tx: Tx, uid: str, fields: DroppedFields) -> None:
    meta.put_later(tx, PREFIX + uid, list(fields))


def forget(tx: Tx, uid: str) -> None:
    meta.remove(tx, PREFIX + uid)
