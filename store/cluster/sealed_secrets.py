"""Secret storage for a shared database, which holds encrypted values.

Only the servers have the key.
"""

from __future__ import annotations

import hashlib
from base64 import b64decode, b64encode
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from rmctl.store.auth import earlier_values
from rmctl.store.auth.secrets import DIGEST_LENGTH, SEALING_KEY, SecretFiles
from rmctl.store.cluster import servers
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Refused
from rmctl.store.store import Store

NONCE_BYTES = 12


class SealingKey:
    """The encryption key, and the names of the `meta` entries that hold the values encrypted with it."""

    def __init__(self, derive: Callable[[str], str]) -> None:
        self._derive = derive

    def id(self) -> str:
        return self._derive("\0key id")[:DIGEST_LENGTH]  # the input of a value's digest never starts with NUL

    def entry(self, *path: str) -> str:
        return "/".join(("sealed", self.id(), *path))

    def encrypt(self, entry: str, value: str, nonce: bytes) -> str:
        return b64encode(nonce + self._cipher().encrypt(nonce, value.encode(), entry.encode())).decode()

    def decrypt(self, entry: str, text: str) -> str:
        data = b64decode(text)
        return self._cipher().decrypt(data[:NONCE_BYTES], data[NONCE_BYTES:], entry.encode()).decode()

    def unseal(self, tx: Tx, entry: str) -> str | None:
        text = meta.find(tx, entry)
        return None if text is None else self.decrypt(entry, text)

    def read_back(self, tx: Tx, project: str, name: str, key: str) -> str | None:
        """Return a secret's value, or None if it is missing or damaged."""
        try:
            return self.unseal(tx, self.entry(project, name, key))
        except (InvalidTag, ValueError):
            return None

    def _cipher(self) -> AESGCM:
        return AESGCM(bytes.fromhex(self._derive("\0sealing")))


class SealedSecrets(SecretFiles):
    """Stores values under the ID of their encryption key, so that a server with the wrong key cannot overwrite any."""

    def __init__(self, store: Store, directory: Path, token: Callable[[], str]) -> None:
        super().__init__(directory, token)
        self._store = store
        self._sealing = SealingKey(self.derive)

    def join(self, tx: Tx) -> None:
        """Verify this server's key, and encrypt its file-based secrets into the database. Raises Refused."""
        path, stored_key_id = self._directory / "key", meta.find(tx, SEALING_KEY)
        if stored_key_id is not None and not path.exists():
            raise Refused(f"{path} is missing: copy it from another server that uses this database")
        others = [server for server in servers.list_live(tx) if not server.is_overdue(tx.now)]
        if stored_key_id not in (None, self._sealing.id()) and others:
            raise Refused(f"{path} differs from the key of server {others[0].name}: copy that file")
        meta.put(tx, SEALING_KEY, self._sealing.id())
        for secret in earlier_values.list_with_current(tx):
            value = super().value(secret.project, secret.name, secret.key)
            if value is None or secret.digest not in self.digest(secret.project, value):
                continue
            # A running server may be rotating the secret, which changes the value before the index.
            if not others or self._sealing.read_back(tx, secret.project, secret.name, secret.key) is None:
                self._seal(tx, self._sealing.entry(secret.project, secret.name, secret.key), value)

    def move_to_files(self) -> None:
        """Decrypt secrets into files after a PostgreSQL backup has been restored to SQLite.

        Does nothing if this server does not have the key that they were encrypted with.
        """
        with self._store.read() as tx:
            if meta.find(tx, SEALING_KEY) != self._sealing.id():
                return
            for secret in earlier_values.list_with_current(tx):
                value = self._sealing.unseal(tx, self._sealing.entry(secret.project, secret.name, secret.key))
                if value is not None:
                    super().put_all(secret.project, secret.name, {secret.key: value})
        self._store.write(lambda tx: (self._remove_all(tx, self._sealing.entry("")), meta.remove(tx, SEALING_KEY)))

    def value(self, project: str, name: str, key: str) -> str | None:
        with self._store.read() as tx:
            return self._sealing.unseal(tx, self._sealing.entry(project, name, key))

    def values(self, project: str, name: str) -> dict[str, str]:
        prefix = self._sealing.entry(project, name, "")
        with self._store.read() as tx:
            entries = meta.list_by_prefix(tx, prefix)
        return {entry.removeprefix(prefix): self._sealing.decrypt(entry, text) for entry, text in entries.items()}

    def keys(self, project: str, name: str) -> tuple[str, ...]:
        with self._store.read() as tx:
            return self.stored_keys(tx, project, name)

    def stored_keys(self, tx: Tx, project: str, name: str) -> tuple[str, ...]:
        prefix = self._sealing.entry(project, name, "")
        return tuple(entry.removeprefix(prefix) for entry in meta.list_by_prefix(tx, prefix))

    def put_all(self, project: str, name: str, values: Mapping[str, str]) -> None:
        def seal_all(tx: Tx) -> None:
            for key, value in values.items():
                self._seal(tx, self._sealing.entry(project, name, key), value)

        self._store.write(seal_all)

    def remove(self, project: str, name: str, key: str | None = None) -> None:
        entry = self._sealing.entry(project, name, key or "")
        self._store.write(lambda tx: meta.remove(tx, entry) if key else self._remove_all(tx, entry))
        super().remove(project, name, key)

    def discard(self, tx: Tx, project: str, name: str, keys: Collection[str]) -> None:
        for key in keys:
            meta.remove(tx, self._sealing.entry(project, name, key))
        super().discard(tx, project, name, keys)

    def share(self, name: str, candidate: str) -> str:
        """Return a secret shared by all servers. If it does not exist yet, initialize it to `candidate`."""

        def get_or_create(tx: Tx) -> str:
            existing = self._sealing.unseal(tx, self._sealing.entry(name))
            if existing is None:
                self._seal(tx, self._sealing.entry(name), candidate)
            return existing or candidate

        return self._store.write(get_or_create)

    def replace_shared(self, name: str, value: str) -> None:
        self._store.write(lambda tx: self._seal(tx, self._sealing.entry(name), value))

    def _seal(self, tx: Tx, entry: str, value: str) -> None:
        nonce = hashlib.sha256(self._token().encode()).digest()[:NONCE_BYTES]
        meta.put(tx, entry, self._sealing.encrypt(entry, value, nonce))

    def _remove_all(self, tx: Tx, prefix: str) -> int:
        return sum(meta.remove(tx, entry) for entry in meta.list_by_prefix(tx, prefix))
