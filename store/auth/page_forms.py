"""Web form state shared by all servers: the signing key, and the tokens of forms that were already submitted."""

from __future__ import annotations

from sqlalchemy import delete
from sqlalchemy.dialects.sqlite import insert

from rmctl.store import clock_jumps
from rmctl.store.db import meta
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import credentials as table
from rmctl.store.db.transaction import Tx
from rmctl.store.queue import hashed

KEY = "form-key"
PURPOSE = "form"
_insert = prepared(insert(table).on_conflict_do_nothing())


def find_key(tx: Tx) -> str | None:
    key: str | None = meta.find(tx, KEY)
    return key


def ensure_key(tx: Tx, candidate: str) -> str:
    """Return the signing key. If there is none yet, store the random `candidate` as the key."""
    key = find_key(tx)
    if key is None:
        meta.put(tx, KEY, candidate)
    return candidate if key is None else key


def spend(tx: Tx, token: str, expires_at: float) -> bool:
    """Record that a form was submitted. Returns True for the first caller only."""
    tx.write(delete(table).where(table.c.purpose == PURPOSE, table.c.expires_at <= clock_jumps.expiry_cutoff(tx)))
    row = {"hash": hashed(token), "purpose": PURPOSE, "node": "", "labels": "{}", "expires_at": expires_at}
    return bool(tx.write(_insert, {**row, "created_at": tx.now, "spent_at": tx.now}).rowcount)
