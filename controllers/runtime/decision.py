"""The decision of a pass, as plain values that the runtime stores in one transaction."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Effect
from rmctl.resources.records.event import Event
from rmctl.resources.resource import Kept, Resource, Status
from rmctl.store import resources
from rmctl.store.db.transaction import Tx


class Change(Protocol):
    """A frozen value that describes a write outside the deciding resource and its children."""

    def apply(self, tx: Tx, owner: Resource[Any, Any], /) -> None:
        """Write it for the deciding resource. A StoreError refuses the whole decision."""
        ...


@dataclass(frozen=True)
class Apply:
    """Create or update a child. An equal spec writes nothing.

    The deciding resource owns the child, and the child is deleted with it, unless `owned` is false: then it is only
    created, and never changed afterwards.
    """

    ref: Ref
    spec: Document
    labels: Mapping[str, str] = field(default_factory=dict)
    initial: Document = field(default_factory=dict)
    """Fields of the spec that are only set when the child is created."""
    finalizers: tuple[str, ...] = ()
    """Set when the child is created."""
    owned: bool = True


@dataclass(frozen=True)
class Delete:
    """Delete a child; repeating it changes nothing."""

    ref: Ref


@dataclass(frozen=True)
class Label:
    """Set a label of another resource, or remove it if `value` is None."""

    ref: Ref
    key: str
    value: str | None

    def apply(self, tx: Tx, _owner: Resource[Any, Any]) -> None:
        other = resources.find(tx, self.ref)
        if other is not None:
            labels = {key: value for key, value in other.labels.items() if key != self.key}
            resources.replace(tx, other, labels=labels if self.value is None else {**labels, self.key: self.value})


@dataclass(frozen=True)
class Facts:
    """Everything that `decide` may use beside the resource and its view.

    `now` is in unix seconds, and `seed` is random for each pass. `excluded` are nodes whose capacity another pass has
    taken during this one, with the reason.
    """

    now: float
    seed: int = 0
    excluded: Mapping[str, str] = field(default_factory=dict)
    conflicts: int = 0
    """The number of lost races if there were too many, else 0. The pass then only reports them."""
    seen: Document = field(default_factory=dict)
    """The state of the fleet view, from which the decision can be replayed."""
    clock_set_at: float | None = None
    """When the wall clock was last changed since the start of the server, by the new clock."""


@dataclass(frozen=True)
class Decision:
    """Everything that a pass concluded.

    `requeue_after` is in seconds; None means that the resource is settled. `finalizers` None keeps them. A status that
    is not given is kept; None clears it, apart from the conditions.
    """

    status: Status | Kept | None = Kept.STATUS
    finalizers: tuple[str, ...] | None = None
    children: tuple[Apply | Delete, ...] = ()
    texts: Mapping[str, str] = field(default_factory=dict)
    """The texts whose digests are in the specs of the children."""
    changes: tuple[Change, ...] = ()
    claims: tuple[Change, ...] = ()
    """Changes to the capacity ledger. They follow `changes`, and may use capacity that those add."""
    guards: tuple[Change, ...] = ()
    """Checked after the claims."""
    effects: tuple[Effect, ...] = ()
    cancel: tuple[str, ...] = ()
    """Keys of own effects that are not wanted any more. An effect that was never tried is rejected as cancelled by the
    commit. An effect that was tried is observed first, and rejected as cancelled if it has not happened."""
    events: tuple[Event, ...] = ()
    cite: Event | None = None
    """One of the events, whose id the commit writes into the status field `decision`."""
    wake: tuple[Ref, ...] = ()
    requeue_after: float | None = None
    remove: bool = False
    """Delete the resource: it has served its purpose."""
