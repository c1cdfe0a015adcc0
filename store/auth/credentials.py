"""Validity and single-use rules shared by all credential types."""

from __future__ import annotations

from typing import Any

from sqlalchemy import bindparam, select, update

from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import credentials as table
from rmctl.store.db.transaction import Tx
from rmctl.store.queue import hashed

_find = prepared(select(table).where(table.c.hash == bindparam("h")))
_spend = prepared(update(table).where(table.c.hash == bindparam("b_hash"), table.c.spent_at.is_(None)))


def find_valid(tx: Tx, digest: str) -> Any:
    """Return the row with this hash, or None if the credential or its parent is unknown, spent or expired."""
    row = tx.execute(_find, {"h": digest}).first()
    if row is None or not _is_live(tx, row):
        return None
    return row if row.parent is None or find_valid(tx, row.parent) is not None else None


def has_lost_parent(tx: Tx, raw: str) -> bool:
    """Return True if the credential is invalid only because its parent is invalid."""
    row = tx.execute(_find, {"h": hashed(raw)}).first()
    return row is not None and _is_live(tx, row) and row.parent is not None and find_valid(tx, row.parent) is None


def find_expired(tx: Tx, raw: str) -> Any:
    """Return the credential's row, or None if it has not expired, or is unknown or spent."""
    row = tx.execute(_find, {"h": hashed(raw)}).first()
    if row is None or row.spent_at is not None or _is_live(tx, row):
        return None
    return row


def find_past_expiry(tx: Tx, raw: str) -> float | None:
    row = find_expired(tx, raw)
    return None if row is None else float(row.expires_at)


def _is_live(tx: Tx, row: Any) -> bool:
    return row.spent_at is None and (row.expires_at is None or row.expires_at > tx.now)


def expiry(tx: Tx, ttl: float, parent: str | None) -> float:
    """Return a new credential's expiry in Unix seconds: `ttl` seconds from now, capped at its parent's expiry."""
    row = None if parent is None else find_valid(tx, parent)
    return tx.now + ttl if row is None or row.expires_at is None else min(tx.now + ttl, float(row.expires_at))


def spend(tx: Tx, raw: str) -> bool:
    """Mark a single-use credential as spent. Returns True for the first caller only."""
    return bool(tx.write(_spend, {"b_hash": hashed(raw), "spent_at": tx.now}).rowcount)
