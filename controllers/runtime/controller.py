"""The interfaces through which kinds plug into the runtime."""

from __future__ import annotations

from typing import Any, Protocol, TypeVar

from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.runtime.reader import Reader
from rmctl.resources.canonical_json import Document
from rmctl.resources.resource import Resource
from rmctl.store.db.transaction import Tx

R = TypeVar("R", bound=Resource[Any, Any], contravariant=True)
V = TypeVar("V")


class Controller(Protocol[R, V]):
    """The policy of one kind."""

    kind: str

    def observe(self, resource: R, reader: Any) -> V:
        """`reader` is the domain's: annotate it as `Reader`, or as the subclass that the controller needs."""
        ...

    def decide(self, resource: R, view: V, facts: Facts) -> Decision: ...


class Trigger(Protocol):
    """Enqueues keys from state in memory, inside the reconcile loop's transactions."""

    @property
    def due_at(self) -> float:
        """When it next needs a transaction, by the monotonic clock."""
        ...

    def start_timer(self) -> bool:
        """Called after writes. Returns whether `due_at` has moved closer."""
        ...

    def run(self, tx: Tx, *, busy: bool) -> None:
        """Called before and after a transaction's reconciles. `busy` is set during a large apply."""
        ...

    def advance(self, tx: Tx) -> None:
        """Called after each batch of claims."""
        ...


class Domain(Protocol):
    """The state that a set of controllers shares beyond the store. The runtime treats it as opaque."""

    @property
    def trigger(self) -> Trigger: ...
    @property
    def max_attempts(self) -> int:
        """How often one reconcile decides again after the ledger has refused its decision."""
        ...

    def reader(self, tx: Tx, server_started_at: float) -> Reader: ...
    def seen(self) -> Document:
        """Identifies the shared state, so that a decision can be replayed."""
        ...
