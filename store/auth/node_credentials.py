"""Join tokens and node credentials, stored as hashes."""

from __future__ import annotations

import json
from dataclasses import dataclass

from sqlalchemy import delete, insert

from rmctl.resources.canonical_json import canonical
from rmctl.store.auth import credentials
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import credentials as table
from rmctl.store.db.transaction import Tx
from rmctl.store.queue import hashed

JOIN_SECONDS = 15 * 60.0


@dataclass(frozen=True)
class JoinToken:
    """The node that a join token admits, with its pool and labels."""

    node: str
    pool: str | None
    labels: dict[str, str]


_insert = prepared(insert(table))


def issue_join(
    tx: Tx,
    raw: str,
    node: str,
    *,
    pool: str | None = None,
    labels: dict[str, str] | None = None,
    ttl: float = JOIN_SECONDS,
    parent: str | None = None,
) -> float:
    """Store a join token for one node name, and return its expiry time.

    The token can be used once, within `ttl` seconds, and only while the credential whose hash is `parent` is valid.
    """
    expires_at = credentials.expiry(tx, ttl, parent)
    _put(tx, raw, "join", node, pool=pool, labels=labels, expires_at=expires_at, parent=parent)
    return expires_at


def join_token(tx: Tx, raw: str) -> JoinToken | None:
    """Return the join token, or None if it is unknown, spent or expired."""
    row = credentials.find_valid(tx, hashed(raw))
    if row is None or row.purpose != "join":
        return None
    return JoinToken(row.node, row.pool, json.loads(row.labels))


def spend(tx: Tx, raw: str) -> bool:
    """Mark a join token as spent. Returns True for the first caller only."""
    return credentials.spend(tx, raw)


def issue_node(tx: Tx, raw: str, node: str) -> None:
    """Store a node's credential, revoking the previous one."""
    revoke_node(tx, node)
    _put(tx, raw, "node", node)


def node_of(tx: Tx, raw: str) -> str | None:
    """Return the name of the node that owns the credential, or None if it is not a valid node credential."""
    row = credentials.find_valid(tx, hashed(raw))
    return None if row is None or row.purpose != "node" else str(row.node)


def revoke_node(tx: Tx, node: str) -> None:
    tx.write(delete(table).where(table.c.node == node, table.c.purpose == "node"))


def _put(
    tx: Tx,
    raw: str,
    purpose: str,
    node: str,
    *,
    pool: str | None = None,
    labels: dict[str, str] | None = None,
    expires_at: float | None = None,
    parent: str | None = None,
) -> None:
    tx.write(
        _insert,
        {
            "hash": hashed(raw),
            "purpose": purpose,
            "node": node,
            "pool": pool,
            "labels": canonical(labels or {}),
            "created_at": tx.now,
            "expires_at": expires_at,
            "parent": parent,
        },
    )
