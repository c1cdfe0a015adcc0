"""Read access to resources, for a controller's `observe`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from rmctl.resources.names import Ref
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.origin import Origin
from rmctl.resources.resource import Resource
from rmctl.store import effects, resources
from rmctl.store.auth import secrets
from rmctl.store.db.transaction import Tx
from rmctl.store.specs import generations


class Reader:
    """Sees one transaction, and is valid only as long as that is open."""

    def __init__(self, tx: Tx, server_started_at: float) -> None:
        self.now = tx.now
        self.server_started_at = server_started_at
        """When the server started, or its wall clock was last set. Heartbeat timeouts count from then."""
        self._tx = tx

    def find(self, ref: Ref) -> Resource[Any, Any] | None:
        return resources.find(self._tx, ref)

    def owned(self, uid: str, kind: str | None = None) -> Sequence[Resource[Any, Any]]:
        """Resources whose owner has this uid, by name."""
        return tuple(r for r in resources.children(self._tx, uid) if kind is None or r.ref.kind == kind)

    def by_label(self, kind: str, key: str, value: str, project: str | None = None) -> Sequence[Resource[Any, Any]]:
        return resources.labelled(self._tx, kind, key, value, project)

    def origin(self, resource: Resource[Any, Any]) -> Origin:
        """How the current generation of the resource was written."""
        return generations.origin(self._tx, resource)

    def effects(self, uid: str) -> Sequence[EffectRecord]:
        return effects.list_of(self._tx, uid)

    def has_secret(self, project: str, name: str, key: str) -> bool:
        return secrets.contains(self._tx, project, name, key)
