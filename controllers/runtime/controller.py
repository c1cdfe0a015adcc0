"""The interfaces through which kinds plug into the runtime."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol, TypeVar

from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.runtime.reader import Reader
from rmctl.resources.canonical_json import Document
from rmctl.resources.records.effect import Deferred, EffectRecord
from rmctl.resources.resource import ManagedResource
from rmctl.store.db.transaction import Tx

R = TypeVar("R", bound=ManagedResource[Any, Any], contravariant=True)
V = TypeVar("V")


class Controller(Protocol[R, V]):
    """The reconciliation logic for one kind."""

    kind: str

    def observe(self, resource: R, reader: Any) -> V:
        """Read the state that `decide` needs. Annotate `reader` as `Reader`, or as the domain's subclass."""
        ...

    def decide(self, resource: R, view: V, facts: Facts) -> Decision: ...


class Trigger(Protocol):
    """Enqueues keys based on in-memory state, inside the reconcile loop's transactions."""

    @property
    def due_at(self) -> float:
        """The monotonic time at which the trigger next needs a transaction."""
        ...

    def start_timer(self) -> bool:
        """Called after writes. Returns True if `due_at` has moved earlier."""
        ...

    def run(self, tx: Tx, *, busy: bool) -> None:
        """Called before and after a transaction's reconciles. `busy` is set during a large apply."""
        ...

    def advance(self, tx: Tx) -> None:
        """Called after each batch of claims."""
        ...


class Domain(Protocol):
    """State outside the store that a set of controllers shares. The runtime treats it as opaque."""

    @property
    def trigger(self) -> Trigger: ...
    @property
    def max_attempts(self) -> int:
        """The maximum number of attempts per reconcile when the ledger rejects its decision."""
        ...

    def reader(self, tx: Tx, server_started_at: float) -> Reader: ...
    def enqueue_expired(self, tx: Tx) -> None:
        """Called when the clock has been set back. A resource whose time was up is no longer in the queue."""
        ...

    def defer_effects(self, tx: Tx, effects: Sequence[EffectRecord]) -> Mapping[str, Deferred]:
        """Return, by effect ID, the creating effects that must not be applied yet."""
        ...

    def seen(self) -> Document:
        """Return the version of the shared state, so that a decision can be replayed."""
        ...
