"""The fields of each custom resource's stored spec that its definition's model does not have."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx

PREFIX = "dropped-fields/"


class DroppedFields(NamedTuple):
    """Each is a list of paths."""

    accepted: list[str]
    """Those that have no successor, or were already dropped when the resource's first record was written."""
    reported: list[str]
    defaulted: Sequence[str] = ()
    """The model's fields that the spec omitted before any field was reported."""


def classify(known: DroppedFields | None, dropped: list[str], defaulted: list[str]) -> DroppedFields:
    """Return the next record. A newly dropped field is reported only if the model has also gained a default."""
    if known is None or set(defaulted).issubset(known.defaulted):
        return DroppedFields(dropped, [], defaulted)
    accepted = [path for path in dropped if path in known.accepted]
    reported = [path for path in dropped if path not in accepted]
    return DroppedFields(accepted, reported, known.defaulted if reported else defaulted)


def find(tx: Tx, uid: str) -> DroppedFields | None:
    fields = meta.find(tx, PREFIX + uid)
    return None if fields is None else DroppedFields(*fields)


def put(tx: Tx, uid: str, fields: DroppedFields) -> None:
    meta.put_later(tx, PREFIX + uid, list(fields))


def forget(tx: Tx, uid: str) -> None:
    meta.remove(tx, PREFIX + uid)
