"""Remembers each owner's last reconcile, so that `derive_ready` can update Ready without running the definition."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from rmctl.controllers.definitions.server.relations import ReadyRule
from rmctl.controllers.runtime.decision import Decision
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource
from rmctl.store.specs import last_reconcilers
from rmctl.store.store import notifications_of

MAX_TOTAL_SIZE = 100_000
"""The number of children and conditions that are remembered for all owners. The oldest owners are forgotten first."""


class Derivation(NamedTuple):
    """It is published as a notification, so it is remembered only once its reconcile is durable."""

    uid: str
    resource_version: int
    digest: str
    """The definition's digest."""
    rule: ReadyRule
    ran_at: float
    due_at: float | None
    """When the definition's timer expires. Both times are in Unix seconds."""

    def applies(self, owner: AnyResource, now: float) -> bool:
        is_due = self.due_at is not None and not self.ran_at <= now < self.due_at
        return owner.resource_version == self.resource_version and not is_due

    def decide(self, tx: Tx, owner: AnyResource) -> Decision | None:
        """Return None if the definition has to run."""
        decision = self.rule.decide(tx, owner) if last_reconcilers.is_this_server(tx, owner.uid) else None
        if decision is None or self.due_at is None:
            return decision
        return replace(decision, requeue_after=max(self.due_at - tx.now, 0.0))

    def publish(self, tx: Tx) -> None:
        """Call this after the owner's status has been written."""
        if (stored := resources.by_uid(tx, self.uid)) is not None:
            tx.notify(self._replace(resource_version=stored.resource_version))


class Derivations:
    """A thread-safe cache. Every reconcile takes its owner's entry, and only a successful one puts an entry back."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._by_uid: OrderedDict[str, Derivation] = OrderedDict()
        self._size = 0

    def take(self, uid: str) -> Derivation | None:
        with self._lock:
            return self._remove(uid)

    def remember(self, notifications: Sequence[object]) -> None:
        for derivation in notifications_of(notifications, Derivation):
            with self._lock:
                self._remove(derivation.uid)
                self._by_uid[derivation.uid] = derivation
                self._size += derivation.rule.size
                while self._size > MAX_TOTAL_SIZE:
                    self._remove(next(iter(self._by_uid)))

    def _remove(self, uid: str) -> Derivation | None:
        derivation = self._by_uid.pop(uid, None)
        if derivation is not None:
            self._size -= derivation.rule.size
        return derivation
