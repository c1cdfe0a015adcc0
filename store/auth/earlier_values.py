"""The index of the secret values that an apply has replaced, but that jobs or an undo may still need.

Each one is stored beside the current value, under its `earlier_key`. It stays out of the secret index, so nothing lists
it and no spec can name it: only a reference's `revision` selects it.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref
from rmctl.resources.secret_references import earlier_key
from rmctl.store.auth import secrets
from rmctl.store.auth.secrets import SecretFiles, SecretKey
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx

PREFIX = "earlier-secret/"


class EarlierValue(NamedTuple):
    """`owner` is the resource whose apply replaced the value.

    A destroyed value stays in the index, because jobs that started before `destroyed_at` still hold it.
    """

    owner: Ref
    secret: str
    key: str
    revision: str
    destroyed_at: float | None = None

    @property
    def stored_key(self) -> str:
        return earlier_key(self.key, self.revision)


def put(tx: Tx, value: EarlierValue) -> None:
    fields = {"kind": value.owner.kind, "name": value.owner.name, "destroyedAt": value.destroyed_at}
    meta.put(tx, _name(value.owner.project, value.secret, value.stored_key), fields)


def find(tx: Tx, project: str, secret: str, key: str, revision: str) -> EarlierValue | None:
    name = _name(project, secret, earlier_key(key, revision))
    fields = meta.find(tx, name)
    return None if fields is None else _parse(name, fields)


def is_stored(tx: Tx, project: str, secret: str, key: str, revision: str) -> bool:
    value = find(tx, project, secret, key, revision)
    return value is not None and value.destroyed_at is None


def list_all(tx: Tx) -> list[EarlierValue]:
    return _list(tx, PREFIX)


def list_with_current(tx: Tx) -> list[SecretKey]:
    """Return an entry for every stored value, whether it is current or earlier."""
    earlier = (
        SecretKey(value.owner.project, value.secret, value.stored_key, value.revision, 0.0)
        for value in list_all(tx)
        if value.destroyed_at is None
    )
    return [*secrets.list_all(tx), *earlier]


def destroy(tx: Tx, files: SecretFiles, project: str, secret: str, keys: Collection[str] | None) -> None:
    """Delete the earlier values of these keys, or with None, of all keys."""
    for value in _list(tx, _name(project, secret, "")):
        if value.destroyed_at is None and (keys is None or value.key in keys):
            put(tx, value._replace(destroyed_at=tx.now))
    # After a restore, the files may hold values that the index does not know.
    earlier = (stored for stored in files.stored_keys(tx, project, secret) if "@" in stored)
    if destroyed := [stored for stored in earlier if keys is None or stored.partition("@")[0] in keys]:
        files.discard(tx, project, secret, destroyed)


def remove(tx: Tx, files: SecretFiles, value: EarlierValue) -> None:
    files.discard(tx, value.owner.project, value.secret, [value.stored_key])
    meta.remove(tx, _name(value.owner.project, value.secret, value.stored_key))


def _list(tx: Tx, prefix: str) -> list[EarlierValue]:
    return [_parse(name, fields) for name, fields in meta.list_by_prefix(tx, prefix).items()]


def _parse(name: str, fields: Document) -> EarlierValue:
    _, project, secret, stored_key = name.split("/", 3)
    key, _, revision = stored_key.partition("@")
    return EarlierValue(Ref(fields["kind"], fields["name"], project), secret, key, revision, fields["destroyedAt"])


def _name(project: str, secret: str, stored_key: str) -> str:
    return f"{PREFIX}{project}/{secret}/{stored_key}"
