"""Reads the secrets of a routing table, without reading an unchanged certificate from disk again."""

from __future__ import annotations

from rmctl.controllers.providers.volume_commands import Secrets
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.route import HTTP
from rmctl.store.auth.certificates import KEY, PROJECT


class ProxySecrets:
    def __init__(self, secrets: Secrets | None) -> None:
        self._secrets: Secrets = secrets or (lambda *_: None)
        self._certificates: dict[tuple[str, str], str | None] = {}
        """Those of the latest table, by ID and digest. Threads share it, so it is replaced instead of changed."""

    def for_table(self, table: Document) -> Secrets:
        if table["proxy"] != HTTP:
            return self._secrets
        named = (entry["certificate"] for entry in table["routes"].values() if "certificate" in entry)
        self._certificates = certificates = {
            (name, digest): self._certificates.get((name, digest)) or self._secrets(PROJECT, name, KEY)
            for name, digest in sorted({(each["id"], each["digest"]) for each in named})
        }
        by_key = {(PROJECT, name, KEY): pem for (name, _), pem in certificates.items()}
        return lambda project, name, key: by_key.get((project, name, key)) or self._secrets(project, name, key)
