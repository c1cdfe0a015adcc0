"""Deletes the secret keys that an apply has set, and the values that it has replaced, once nothing needs them."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby

from sqlalchemy import select

from rmctl.resources.names import Ref
from rmctl.resources.secret_references import is_setting, secret_references, secret_uses
from rmctl.store import clock_jumps
from rmctl.store import resources as stored_resources
from rmctl.store.auth import earlier_values, secrets
from rmctl.store.auth.earlier_values import EarlierValue
from rmctl.store.auth.secrets import SecretFiles
from rmctl.store.db.tables import deleted_resources, effects, generations, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.specs import generations as stored_generations
from rmctl.store.specs.blobs import OPEN

RETENTION_SECONDS = 3600.0
"""How long a key is retained after it was set, which covers an apply that has not stored its spec yet."""
MARKER = '"secret'
Key = tuple[str, str, str]
"""A project, a secret and a key."""


def collect_garbage(files: SecretFiles, write: Callable[[Callable[[Tx], list[Key]]], list[Key]]) -> list[Key]:
    """Delete the unused managed keys, and return them. `write` runs a function in a transaction.

    The keys leave the index first, so that no spec can start to reference them. They stay marked as managed until their
    values are gone, so the next run completes an interrupted one.
    """
    unused = write(_remove_from_index)
    return write(partial(_delete_values, files=files, keys=unused)) if unused else []


def list_unused(tx: Tx) -> list[Key]:
    """Return the expired managed keys that nothing references. A damaged spec may reference any key in its project."""
    unused = _list_expired(tx)
    for project, text in _list_documents(tx) if unused else ():
        try:
            for use in secret_uses(json.loads(text)):
                if use.key is None:
                    unused -= {key for key in unused if key[:2] == (project, use.secret)}
                else:
                    unused.discard((project, use.secret, use.key))
        except ValueError:
            unused = {key for key in unused if key[0] != project}
    return sorted(unused)


def retain(tx: Tx, keys: Iterable[Key]) -> None:
    """Restart the retention period of the keys that are managed. Call this before reading or storing their values."""
    for key in keys:
        if secrets.is_managed(tx, *key):
            secrets.mark_managed(tx, *key)


def list_retired(tx: Tx, values: Sequence[EarlierValue]) -> list[EarlierValue]:
    """Return those of the earlier values that neither a job nor an undo can need any more."""
    needed = {owner: list_restorable(tx, owner) for owner in {value.owner for value in values}}
    return [value for value in values if (value.secret, value.key, value.revision) not in needed[value.owner]]


def delete_retired(tx: Tx, files: SecretFiles, values: Sequence[EarlierValue]) -> None:
    for value in list_retired(tx, values):  # an apply may have needed one again since they were listed
        earlier_values.remove(tx, files, value)


def list_restorable(tx: Tx, owner: Ref) -> set[tuple[str, str, str | None]]:
    """Return the secret, key and revision of each value that a resource may return to.

    A setting lasts as long as its generation. A password lasts only until the rollout that replaces it has finished,
    because it may be revoked then.
    """
    live = stored_resources.find(tx, owner)
    found = live or stored_generations.find_deleted(tx, owner)
    if found is None:
        return set()
    history = stored_generations.of(tx, found.uid)
    oldest = found.generation if live is None else live.status.oldest_generation_in_use
    in_use = [generation.document for generation in history if generation.number >= oldest]
    if live is not None:
        in_use += [each.document for each in (live, *stored_resources.children(tx, live.uid))]
    settings = filter(is_setting, secret_references([generation.document for generation in history]))
    return {(each["secret"], each["key"], each.get("revision")) for each in (*secret_references(in_use), *settings)}


def _remove_from_index(tx: Tx) -> list[Key]:
    unused = list_unused(tx)
    for key in unused:
        secrets.remove(tx, *key)
    return unused


def _delete_values(tx: Tx, files: SecretFiles, keys: list[Key]) -> list[Key]:
    """Skip the keys that were retained in the meantime. Deleting inside the transaction orders this with `retain`."""
    deleted = sorted(_list_expired(tx).intersection(keys))
    for (project, name), group in groupby(deleted, key=lambda key: key[:2]):
        files.discard(tx, project, name, {key for _, _, key in group})
    for key in deleted:
        secrets.unmark_managed(tx, *key)
    return deleted


def _list_expired(tx: Tx) -> set[Key]:
    cutoff = clock_jumps.expiry_cutoff(tx, RETENTION_SECONDS)
    return {key for key, at in secrets.list_managed(tx).items() if at < cutoff}


def _list_documents(tx: Tx) -> Iterator[tuple[str, str]]:
    """Yield the project and text of each spec and open effect that may reference a secret."""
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
    return ((project, text) for query in queries for project, text in tx.execute(query))
