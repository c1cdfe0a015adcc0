"""Secret storage.

Values are held in private files, and the database holds only an index.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from threading import Lock
from typing import NamedTuple

from rmctl.resources.names import Ref
from rmctl.store import subscriptions
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import StateChanged

PRIVATE_FILE = 0o600
PRIVATE_DIRECTORY = 0o700
DIGEST_LENGTH = 12
INDEX_PREFIX = "secret/"
MANAGED_PREFIX = "managed-secret/"
"""Marks the keys that an apply has set. Later applies may overwrite them, and they are deleted once they are unused."""
HISTORY_PREFIX = "secret-history/"
"""Holds the keyed digests of a key's earlier values, which tell whether a running job has the current one."""
OWNED_PREFIX = "owned-secret/"
REPOSITORIES_PREFIX = "secret-repositories/"
MAX_HISTORY = 32
SEALING_KEY = "sealing-key"
"""The `meta` entry that holds the encryption key's ID, if the database contains encrypted values."""


class ValueDigest(NamedTuple):
    """A value's keyed digest, which reveals only whether the value has changed.

    `unscoped` is the digest that version 0.2.0 computed, which is the same in every project.
    """

    scoped: str
    unscoped: str

    def replacing(self, indexed: str | None) -> str:
        """Return the digest to store. An unchanged value keeps its digest, because a new revision restarts jobs."""
        return self.unscoped if indexed == self.unscoped else self.scoped


class SecretFiles:
    """Stores secret values in one file per secret, `PROJECT/NAME.json`. Writes replace the file atomically."""

    def __init__(self, directory: Path, token: Callable[[], str]) -> None:
        """`token` returns a new random string. It is called once, to generate the HMAC key."""
        self._directory = directory
        self._token = token
        self._lock = Lock()
        self._key_lock = Lock()

    def value(self, project: str, name: str, key: str) -> str | None:
        return self._read(project, name).get(key)

    def values(self, project: str, name: str) -> dict[str, str]:
        return self._read(project, name)

    def keys(self, project: str, name: str) -> tuple[str, ...]:
        return tuple(sorted(self._read(project, name)))

    def stored_keys(self, tx: Tx, project: str, name: str) -> Collection[str]:  # noqa: ARG002
        """Like `keys`, inside a transaction."""
        return self._read(project, name).keys()

    def put(self, project: str, name: str, key: str, value: str) -> ValueDigest:
        self.put_all(project, name, {key: value})
        return self.digest(project, value)

    def put_all(self, project: str, name: str, values: Mapping[str, str]) -> None:
        """Store several values of one secret atomically."""
        with self._lock:
            self._write(project, name, {**self._read(project, name), **values})

    def remove(self, project: str, name: str, key: str | None = None) -> None:
        """Remove one key, or the whole secret if `key` is None."""
        self._remove(project, name, None if key is None else {key})

    def discard(self, tx: Tx, project: str, name: str, keys: Collection[str]) -> None:  # noqa: ARG002
        """Remove keys while `tx` excludes other writers. A rollback may not restore them."""
        self._remove(project, name, keys)

    def _remove(self, project: str, name: str, keys: Collection[str] | None) -> None:
        with self._lock:
            values = self._read(project, name)
            remaining = {} if keys is None else {key: text for key, text in values.items() if key not in keys}
            if remaining:
                self._write(project, name, remaining)
            else:
                self._path(project, name).unlink(missing_ok=True)

    def digest(self, project: str, value: str) -> ValueDigest:
        return ValueDigest(self.derive(f"{project}\0{value}")[:DIGEST_LENGTH], self.derive(value)[:DIGEST_LENGTH])

    def derive(self, text: str) -> str:
        """Deterministically derive a 256-bit secret from `text`."""
        return hmac.new(self.ensure_key(), text.encode(), hashlib.sha256).hexdigest()

    def _path(self, project: str, name: str) -> Path:
        return self._directory / project / f"{name}.json"

    def _read(self, project: str, name: str) -> dict[str, str]:
        try:
            values = json.loads(self._path(project, name).read_bytes())
        except FileNotFoundError:
            return {}
        return {str(key): str(value) for key, value in values.items()}

    def _write(self, project: str, name: str, values: dict[str, str]) -> None:
        directory = self._directory / project
        directory.mkdir(mode=PRIVATE_DIRECTORY, parents=True, exist_ok=True)
        self._directory.chmod(PRIVATE_DIRECTORY)
        _replace(self._path(project, name), json.dumps(values).encode())

    def ensure_key(self) -> bytes:
        """Return the HMAC key, generating it on first use."""
        path = self._directory / "key"
        with self._key_lock:
            try:
                key = path.read_bytes()
            except FileNotFoundError:
                key = b""
            if not key:
                self._directory.mkdir(mode=PRIVATE_DIRECTORY, parents=True, exist_ok=True)
                key = self._token().encode()
                _replace(path, key)
            return key


def _replace(path: Path, data: bytes) -> None:
    """Replace a file atomically. Readers see either the old or the new contents in full, even after a power loss."""
    new = path.with_name(path.name + ".new")
    handle = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, PRIVATE_FILE)
    with os.fdopen(handle, "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    new.replace(path)
    directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


class SecretKey(NamedTuple):
    """An entry in the secret index. `at` is when the value was set, in Unix seconds."""

    project: str
    name: str
    key: str
    digest: str
    at: float


class History(NamedTuple):
    """A key's digests, oldest first, each with the Unix time when it was set. A deleted key has no `current` one."""

    changes: tuple[tuple[float, str], ...]
    current: str | None

    def digests_between(self, earliest: float, latest: float) -> set[str | None]:
        """Return the digests that the key had in a period. None stands for the time before the history."""
        first = next((digest for at, digest in reversed(self.changes) if at <= earliest), None)
        return {first, *(digest for at, digest in self.changes if earliest < at <= latest)}


class PasswordPeriod(NamedTuple):
    """From a repository's last good backup to its last attempt. It has a password that its secret held in that time."""

    since: float
    until: float


class Ownership(NamedTuple):
    """The custom resource that owns a secret, and the digests that it has declared. See also `Declaration`."""

    kind: str
    name: str
    digests: dict[str, str]
    owner_generation: int
    written_at: list[float]
    is_omitted: bool = False
    """Whether `ctx.prune` has let go of it, so that another owner may adopt it with `force`."""
    is_released: bool = False
    """Whether `--cascade=orphan` has offered it to any owner."""
    may_unlock_backups: bool = True
    """False only if its whole history is known, and no volume has ever named it for its backups."""


def get_history(tx: Tx, project: str, name: str, key: str) -> History:
    changes = [(float(at), str(digest)) for at, digest in meta.find(tx, _history_name(project, name, key)) or ()]
    entry = meta.find(tx, _index_name(project, name, key))
    if entry is None:
        return History(tuple(changes), None)
    if not changes or changes[-1][1] != entry["digest"]:
        changes.append((float(entry["at"]), str(entry["digest"])))
    return History(tuple(changes), str(entry["digest"]))


def _store_history(tx: Tx, project: str, name: str, key: str, changes: Sequence[tuple[float, str]]) -> None:
    """The oldest values are merged into one without a digest, which no later value equals."""
    if len(changes) > MAX_HISTORY:
        changes = [(changes[0][0], ""), *changes[1 - MAX_HISTORY :]]
    if changes:
        meta.put(tx, _history_name(project, name, key), [list(change) for change in changes])


def put(tx: Tx, project: str, name: str, key: str, digest: str) -> None:
    _store_history(tx, project, name, key, get_history(tx, project, name, key).changes)
    meta.put(tx, _index_name(project, name, key), {"digest": digest, "at": tx.now})
    tx.notify(StateChanged(Ref("secret", name, project)))
    subscriptions.enqueue_readers(tx, Ref("secret", name, project))


def remove(tx: Tx, project: str, name: str, key: str | None = None, *, held: Collection[str] = ()) -> int:
    """Remove one key, or all keys of a secret, from the index. Returns the number removed.

    The keys that running jobs have `held` keep their history, in case they are set again.
    """
    prefix = _index_name(project, name, "")
    keys = list_keys(tx, project, name) if key is None else [key]
    for each in keys:
        if each in held:
            _store_history(tx, project, name, each, get_history(tx, project, name, each).changes)
        else:
            meta.remove(tx, _history_name(project, name, each))
    removed = sum(meta.remove(tx, prefix + each) for each in keys)
    if not list_keys(tx, project, name):
        meta.remove(tx, _owned_name(project, name))
        meta.remove(tx, _repositories_name(project, name))
    subscriptions.enqueue_readers(tx, Ref("secret", name, project))
    return removed


def list_all(tx: Tx, project: str | None = None) -> tuple[SecretKey, ...]:
    """Return the index entries of one project or of all projects, ordered by project, name and key."""
    prefix = INDEX_PREFIX if project is None else f"{INDEX_PREFIX}{project}/"
    keys = []
    for entry, value in meta.list_by_prefix(tx, prefix).items():
        _, owner, name, key = entry.split("/", 3)
        keys.append(SecretKey(owner, name, key, str(value["digest"]), float(value["at"])))
    return tuple(keys)


def any_sealed(tx: Tx) -> bool:
    return meta.find(tx, SEALING_KEY) is not None


def list_keys(tx: Tx, project: str, name: str) -> list[str]:
    prefix = _index_name(project, name, "")
    return [entry.removeprefix(prefix) for entry in meta.list_by_prefix(tx, prefix)]


def list_digests(tx: Tx, project: str, name: str) -> dict[str, str]:
    prefix = _index_name(project, name, "")
    return {entry.removeprefix(prefix): value["digest"] for entry, value in meta.list_by_prefix(tx, prefix).items()}


def contains(tx: Tx, project: str, name: str, key: str | None) -> bool:
    """Return True if the secret has the key, or with None, any key."""
    if key is None:
        return bool(list_keys(tx, project, name))
    return meta.find(tx, _index_name(project, name, key)) is not None


def find_digest(tx: Tx, project: str, name: str, key: str) -> str | None:
    entry = meta.find(tx, _index_name(project, name, key))
    return None if entry is None else str(entry["digest"])


def mark_managed(tx: Tx, project: str, name: str, key: str) -> None:
    meta.put(tx, _managed_name(project, name, key), tx.now)


def unmark_managed(tx: Tx, project: str, name: str, key: str) -> None:
    meta.remove(tx, _managed_name(project, name, key))


def is_managed(tx: Tx, project: str, name: str, key: str) -> bool:
    return meta.find(tx, _managed_name(project, name, key)) is not None


def list_managed(tx: Tx) -> dict[tuple[str, str, str], float]:
    """Return when each managed key was last set, by (project, secret, key)."""
    managed = {}
    for entry, at in meta.list_by_prefix(tx, MANAGED_PREFIX).items():
        _, project, name, key = entry.split("/", 3)
        managed[project, name, key] = float(at)
    return managed


def find_ownership(tx: Tx, project: str, name: str) -> Ownership | None:
    fields = meta.find(tx, _owned_name(project, name))
    return None if fields is None else Ownership(**fields)


def put_ownership(tx: Tx, project: str, name: str, ownership: Ownership) -> None:
    meta.put(tx, _owned_name(project, name), ownership._asdict())


def list_owned(tx: Tx, owner: Ref) -> dict[str, Ownership]:
    """Return the ownership of each of this owner's secrets, by name."""
    prefix = _owned_name(owner.project, "")
    entries = {name.removeprefix(prefix): Ownership(**each) for name, each in meta.list_by_prefix(tx, prefix).items()}
    return {name: each for name, each in entries.items() if (each.kind, each.name) == (owner.kind, owner.name)}


def mark_backup_secret(tx: Tx, project: str, name: str) -> None:
    """Remember this for good, because a backup repository outlives the volume that names its secret."""
    ownership = find_ownership(tx, project, name)
    if ownership is not None and not ownership.may_unlock_backups:
        put_ownership(tx, project, name, ownership._replace(may_unlock_backups=True))


def list_password_periods(tx: Tx, project: str, name: str) -> dict[str, PasswordPeriod]:
    """Return the period of each backup repository that the secret has opened, by URL."""
    periods = meta.find(tx, _repositories_name(project, name)) or {}
    return {url: PasswordPeriod(*period) for url, period in periods.items()}


def put_password_period(tx: Tx, project: str, name: str, url: str, period: PasswordPeriod) -> None:
    periods = meta.find(tx, _repositories_name(project, name)) or {}
    meta.put(tx, _repositories_name(project, name), {**periods, url: list(period)})


def _repositories_name(project: str, name: str) -> str:
    return f"{REPOSITORIES_PREFIX}{project}/{name}"


def _owned_name(project: str, name: str) -> str:
    return f"{OWNED_PREFIX}{project}/{name}"


def _managed_name(project: str, name: str, key: str) -> str:
    return f"{MANAGED_PREFIX}{project}/{name}/{key}"


def _history_name(project: str, name: str, key: str) -> str:
    return f"{HISTORY_PREFIX}{project}/{name}/{key}"


def _index_name(project: str, name: str, key: str) -> str:
    return f"{INDEX_PREFIX}{project}/{name}/{key}"
