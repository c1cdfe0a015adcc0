"""The result of a reconcile, expressed as plain values that the runtime commits in one transaction."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import earliest
from rmctl.resources.names import Ref
from rmctl.resources.records.clock_jump import ClockJump
from rmctl.resources.records.effect import Effect, EffectRecord
from rmctl.resources.records.event import Event
from rmctl.resources.resource import ManagedResource, Spec, Status, Unchanged
from rmctl.store import effects, resources
from rmctl.store.db.transaction import Tx


class Change(Protocol):
    """An immutable description of a write to something other than the reconciled resource or its children."""

    def apply(self, tx: Tx, owner: ManagedResource[Any, Any], /) -> None:
        """Perform the write on behalf of the reconciled resource. A StoreError rejects the whole decision."""
        ...


@dataclass(frozen=True)
class Apply:
    """Create or update a child. An unchanged spec causes no write.

    By default, the reconciled resource owns the child, and the child is deleted with it. If `owned` is False, the child
    is only created and never updated.
    """

    ref: Ref
    spec: Document
    labels: Mapping[str, str] = field(default_factory=dict)
    initial: Document = field(default_factory=dict)
    """Spec fields that are set only when the child is created."""
    finalizers: tuple[str, ...] = ()
    """Set only when the child is created."""
    owned: bool = True
    parsed: Spec | None = field(default=None, compare=False)
    """The validated spec of a new child, if the controller already has it."""
    takes_over: bool = False
    """Whether the child is taken from its current owner, with its UID and status."""


@dataclass(frozen=True)
class Delete:
    """Delete a child. Idempotent."""

    ref: Ref


@dataclass(frozen=True)
class Label:
    """Set a label on another resource, or remove it if `value` is None."""

    ref: Ref
    key: str
    value: str | None

    def apply(self, tx: Tx, _owner: ManagedResource[Any, Any]) -> None:
        other = resources.find(tx, self.ref)
        if other is not None:
            labels = {key: value for key, value in other.labels.items() if key != self.key}
            resources.replace(tx, other, labels=labels if self.value is None else {**labels, self.key: self.value})


@dataclass(frozen=True)
class ForgetEffects:
    """Delete the records of finished effects that the resource will never request again."""

    records: tuple[EffectRecord, ...]

    def apply(self, tx: Tx, _owner: ManagedResource[Any, Any]) -> None:
        for record in self.records:
            effects.forget(tx, record)


@dataclass(frozen=True)
class Facts:
    """The inputs to `decide` other than the resource and its view.

    `now` is the reader's Unix time, in whole milliseconds, and `seed` is random for each reconcile. `excluded` holds
    the nodes whose capacity was claimed concurrently during this reconcile, each mapped to the reason.
    """

    now: float
    seed: int = 0
    excluded: Mapping[str, str] = field(default_factory=dict)
    conflicts: int = 0
    """The number of capacity conflicts once retries are exhausted, else 0. If nonzero, `decide` just reports them."""
    seen: Document = field(default_factory=dict)
    """The version of the fleet view, which allows the decision to be replayed."""
    clock_set_at: float | None = None
    """The time of the last wall clock jump since the server started, according to the new clock."""
    clock_jump: ClockJump | None = None
    undone_after: float = math.inf
    """See `ClockEpoch.undone_after`."""


@dataclass(frozen=True)
class Decision:
    """The complete result of a reconcile.

    `requeue_after` is in seconds; None means that the resource is settled. If `finalizers` is None, they are unchanged.
    An omitted status is left unchanged, and a status of None clears everything except the conditions.
    """

    status: Status | Unchanged | None = Unchanged.STATUS
    finalizers: tuple[str, ...] | None = None
    children: tuple[Apply | Delete, ...] = ()
    texts: Mapping[str, str] = field(default_factory=dict)
    """The file contents that the children's specs refer to, keyed by digest."""
    changes: tuple[Change, ...] = ()
    ledger_changes: tuple[Change, ...] = ()
    """Changes to the capacity ledger. They are applied after `changes`, and may use capacity that those add."""
    guards: tuple[Change, ...] = ()
    """Checked after `ledger_changes`."""
    effects: tuple[Effect, ...] = ()
    cancel: tuple[str, ...] = ()
    """The keys of this resource's effects to cancel. The commit rejects an effect that was never attempted. An effect
    that was attempted is observed first, and is rejected as cancelled only if it was not applied."""
    events: tuple[Event, ...] = ()
    cite: Event | None = None
    """The event, from `events`, whose id the commit stores in the `decision` status field."""
    enqueue: tuple[Ref, ...] = ()
    requeue_after: float | None = None
    remove: bool = False
    """Delete the resource because it is no longer needed."""
    postponed: bool = False
    """If True, the status and finalizers are left unchanged, so the spec does not count as observed either."""
    is_frozen: bool = False
    """If True, the status is stored, but the spec does not count as observed, because the resource is paused."""

    def requeued_within(self, seconds: float) -> Decision:
        return replace(self, requeue_after=earliest((self.requeue_after, seconds)))
