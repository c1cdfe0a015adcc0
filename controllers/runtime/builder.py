"""The base class for the state that a reconcile passes from step to step."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Generic, Self, TypeVar

from rmctl.controllers.runtime.decision import Change, Decision
from rmctl.resources.instants import earliest
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Effect
from rmctl.resources.records.event import Event
from rmctl.resources.resource import Status
from rmctl.resources.values import changed

S = TypeVar("S", bound=Status)


@dataclass(frozen=True, kw_only=True)
class Builder(Generic[S]):
    """Accumulates the parts of a `Decision` during one reconcile. Each step returns a modified copy."""

    now: float
    status: S
    finalizers: tuple[str, ...] | None = None
    changes: tuple[Change, ...] = ()
    ledger_changes: tuple[Change, ...] = ()
    guards: tuple[Change, ...] = ()
    effects: tuple[Effect, ...] = ()
    cancel: tuple[str, ...] = ()
    events: tuple[Event, ...] = ()
    cite: Event | None = None
    enqueue: tuple[Ref, ...] = ()
    next_reconcile: float | None = None
    """The Unix time of the next reconcile."""
    remove: bool = False

    def with_status(self, **fields: Any) -> Self:
        status = updated(self.status, **fields)
        return self if status is self.status else changed(self, status=status)

    def requeue_at(self, *times: float | None) -> Self:
        """Request another reconcile no later than the earliest of these Unix times."""
        at = earliest((self.next_reconcile, *times))
        return self if at == self.next_reconcile else changed(self, next_reconcile=at)

    def adding(
        self,
        *,
        changes: Iterable[Change] = (),
        ledger_changes: Iterable[Change] = (),
        guards: Iterable[Change] = (),
        effects: Iterable[Effect] = (),
        cancel: Iterable[str] = (),
        events: Iterable[Event] = (),
        enqueue: Iterable[Ref] = (),
    ) -> Self:
        return changed(
            self,
            changes=(*self.changes, *changes),
            ledger_changes=(*self.ledger_changes, *ledger_changes),
            guards=(*self.guards, *guards),
            effects=(*self.effects, *effects),
            cancel=(*self.cancel, *cancel),
            events=(*self.events, *events),
            enqueue=(*self.enqueue, *enqueue),
        )

    def decision(self) -> Decision:
        return Decision(
            self.status,
            finalizers=self.finalizers,
            changes=self.changes,
            ledger_changes=self.ledger_changes,
            guards=self.guards,
            effects=self.effects,
            cancel=self.cancel,
            events=self.events,
            cite=self.cite,
            enqueue=tuple(dict.fromkeys(self.enqueue)),
            requeue_after=None if self.next_reconcile is None else max(self.next_reconcile - self.now, 0.0),
            remove=self.remove,
        )
