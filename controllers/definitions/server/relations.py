"""The interface through which definitions read and write other resources.

The API implements it, so that a child passes the same admission, limits, history and audit as `rmctl apply`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Protocol

from rmctl.controllers.definitions.ipc.masking import SecretMask
from rmctl.controllers.definitions.ipc.sealer import Sealer
from rmctl.controllers.definitions.refusal import Refusal
from rmctl.controllers.runtime.decision import Decision
from rmctl.resources.canonical_json import Document
from rmctl.resources.kind import Unresolved
from rmctl.store.db.transaction import Tx
from rmctl.store.db.writer import WriteRequest
from rmctl.store.resource_rows import AnyResource

StoreDecision = Callable[[Tx, Decision], None]


class ReadyRule(Protocol):
    """How a stored reconcile's Ready condition follows from its children's statuses."""

    @property
    def size(self) -> int:
        """The number of children and conditions that the rule holds."""

    def decide(self, tx: Tx, owner: AnyResource) -> Decision | None:
        """Return the owner's current status, or None if more than the children's statuses has changed."""


class Relations(Protocol):
    """One reconcile's reads and pending writes."""

    @property
    def has_reads(self) -> bool: ...

    def find_ready_rule(self, tx: Tx, inspected: Collection[str]) -> ReadyRule | None:
        """Call this from `store_decision`. `inspected` are the children's fields that the definition has looked at.

        Returns None if a new status of a child could change more than Ready.
        """

    def handle(self, request: object, mask: SecretMask) -> Document:
        """Answer a call of a `ctx` method, and add any secret values that it involves to the runner's mask."""

    def set_defaulted_fields(self, paths: Collection[str]) -> None:
        """Record the spec's fields for which the reconcile saw the model's defaults."""

    def subscribe(self, tx: Tx) -> None:
        """Store only the reads, for a reconcile that has failed."""

    def list_unresolved(self) -> list[Unresolved]:
        """Return the children's specs that a definition has yet to validate."""

    def prepare(
        self, decision: Decision, store_decision: StoreDecision, *, is_complete: bool
    ) -> Callable[[Tx], object]:
        """Return the write that stores the reads, the writes and the decision. Pass its outcome to `finish`.

        `is_complete` is False if the definition was cut short before it returned.
        """

    def finish(self, first_try: WriteRequest) -> bool:
        """Repeat the prepared write by itself if necessary. Returns True if a resource changed.

        If a write is refused, only the reads and the refusal are stored. Raises Conflict if the writes depend on a spec
        or secret that has since changed.
        """


class WritePath(Protocol):
    @property
    def sealer(self) -> Sealer: ...

    def relations_of(self, owner: AnyResource) -> Relations: ...

    def create_child(
        self, tx: Tx, owner: AnyResource, kind: str, name: str, spec: Document, system_labels: Mapping[str, str]
    ) -> Refusal | None:
        """Create a child of a built-in kind, which pruning and the owner's readiness ignore."""
