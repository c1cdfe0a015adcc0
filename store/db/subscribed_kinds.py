"""The kinds that have subscribers. The writer caches them, so that a write to any other kind needs no query."""

from __future__ import annotations

from collections.abc import Iterable

from sqlalchemy import select

from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import subscriptions
from rmctl.store.db.transaction import Tx

_kinds = prepared(select(subscriptions.c.kind).distinct())


def get(tx: Tx) -> frozenset[str]:
    """The result may include kinds whose last subscriber has gone."""
    kinds = tx.cache.subscribed_kinds
    if kinds is None:
        kinds = frozenset(row.kind for row in tx.execute(_kinds))
        tx.cache.put_subscribed_kinds(kinds)
    return kinds


def add(tx: Tx, kinds: Iterable[str]) -> None:
    tx.cache.put_subscribed_kinds(get(tx).union(kinds))
