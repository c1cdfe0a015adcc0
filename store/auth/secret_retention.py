"""Deletes the secret keys that an apply has set, once no current or restorable spec references them."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial

from sqlalchemy import select

from rmctl.resources.secret_references import secret_references
from rmctl.store.auth import secrets
from rmctl.store.auth.secrets import SecretFiles
from rmctl.store.db.tables import deleted_resources, effects, generations, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.specs.blobs import OPEN

RETENTION_SECONDS = 3600.0
"""How long a key is retained after it was set, which covers an apply that has not stored its spec yet."""
MARKER = '"secret":'
Key = tuple[str, str, str]
"""A project, a secret and a key."""


def collect_garbage(files: SecretFiles, write: Callable[[Callable[[Tx], list[Key]]], list[Key]]) -> list[Key]:
    """Delete the unused managed keys, and return them. `write` runs a function in a transaction.

    A key stays marked as managed until its value is gone, so the next run completes an interrupted one.
    """
    unused = write(_remove_from_index)
    for key in unused:
        files.remove(*key)
    return write(partial(_unmark, keys=unused)) if unused else []


def _remove_from_index(tx: Tx) -> list[Key]:
    expired = _list_expired(tx)
    unused = sorted(expired - _list_referenced(tx)) if expired else []
    for key in unused:
        secrets.remove(tx, *key)
    return unused


def _unmark(tx: Tx, keys: list[Key]) -> list[Key]:
    """Skip the keys that an apply has set again in the meantime."""
    deleted = sorted(_list_expired(tx).intersection(keys))
    for key in deleted:
        secrets.unmark_managed(tx, *key)
    return deleted


def _list_expired(tx: Tx) -> set[Key]:
    return {key for key, at in secrets.list_managed(tx).items() if at < tx.now - RETENTION_SECONDS}


def _list_referenced(tx: Tx) -> set[Key]:
    history = (
        select(owners.c.project, generations.c.spec)
        .join_from(generations, owners, owners.c.uid == generations.c.uid)
        .where(generations.c.spec.contains(MARKER))
        for owners in (resources, deleted_resources)
    )
    queries = (
        select(resources.c.project, resources.c.spec).where(resources.c.spec.contains(MARKER)),
        select(effects.c.owner_project, effects.c.request).where(OPEN, effects.c.request.contains(MARKER)),
        *history,
    )
    return {
        (project, reference["secret"], reference["key"])
        for query in queries
        for project, text in tx.execute(query)
        for reference in secret_references(json.loads(text))
    }
