"""Which server last ran the definition for an owner whose kind has `derive_ready`. A single server stores nothing."""

from __future__ import annotations

from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx

PREFIX = "last-reconciler/"


def is_this_server(tx: Tx, uid: str) -> bool:
    return not tx.server or meta.find(tx, PREFIX + uid) == tx.server


def record(tx: Tx, uid: str) -> None:
    if tx.server:
        meta.put_later(tx, PREFIX + uid, tx.server)


def forget(tx: Tx, uid: str) -> None:
    if tx.server:
        meta.remove(tx, PREFIX + uid)
