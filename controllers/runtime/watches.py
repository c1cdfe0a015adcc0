"""Watches and hooks that controllers declare, and the table that the store uses to run them.

Both class attributes are optional:

    watches = (Owns(Job, when=summary_changed), Watches(Node, _jobs_on, on=("removal",)))
    hooks = Hooks(removal=release_allocations)

Watches and hooks run in the write's transaction, so a crash cannot separate a write from its consequences.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar, get_args

from rmctl.resources.kinds.custom import Defined
from rmctl.resources.names import Ref
from rmctl.resources.resource import ManagedResource
from rmctl.store import listing, queue, referrers, resources, subscriptions
from rmctl.store.db.transaction import Tx, Write
from rmctl.store.maintenance import removal

AnyResource = ManagedResource[Any, Any]
R = TypeVar("R", bound=AnyResource)


@dataclass(frozen=True)
class Watches(Generic[R]):
    """Enqueues resources of the declaring controller's kind after a write to a resource of `kind`."""

    kind: type[R]
    keys: Callable[[Tx, R], Iterable[Ref]] | None = None
    """Maps the written resource to the keys to enqueue. By default, every resource of the controller's kind."""
    on: tuple[Write, ...] = get_args(Write)
    when: Callable[[R, R], bool] | None = None
    """Filters updates, given the resource before and after. Creations and removals always pass."""
    needs_label: tuple[str, str] | None = None
    """A kind and a label. While no resource of that kind has the label set to `true`, the watch has nothing to find."""
    narrowed: Callable[[Tx, R, R], Iterable[Ref]] | None = None
    """Replaces `keys` for updates, if the resource before and after shows that only some of them are affected."""
    debounce_seconds: Callable[[Tx, Ref], float] = lambda _tx, _key: 0.0
    """How long a key may wait, so that one reconcile covers several writes."""
    why_unfiltered: str = ""
    """Required without `when`, if the watch follows every status write or enqueues the whole kind."""


@dataclass(frozen=True)
class Owns(Generic[R]):
    """Limits when children of `kind` enqueue their owner. By default, every status write enqueues it."""

    kind: type[R]
    when: Callable[[Any, R, R], bool]
    """Called with the owner and the child's old and new state. Not consulted while only the child is being deleted."""
    debounce_seconds: Callable[[Any], float] = lambda _owner: 0.0


@dataclass(frozen=True)
class Hooks(Generic[R]):
    """Keeps the ledger and other tables in sync with writes to the controller's own kind. Hooks run before watches."""

    spec: Callable[[Tx, R], None] | None = None
    """Runs after creation and after every spec change."""
    replaced: Callable[[Tx, R, R], None] | None = None
    """Runs after every spec change, with the resource before and after."""
    status: Callable[[Tx, R, R], None] | None = None
    """Runs after every status change, with the resource before and after."""
    finalizers: Callable[[Tx, R], tuple[str, ...]] | None = None
    """Returns the finalizers to add when deletion is requested."""
    removal: Callable[[Tx, R], None] | None = None
    frozen_status: Callable[[Tx, R], Any] | None = None
    """Returns the status while the resource is paused or its reconciles fail, for facts that others rely on."""


NO_HOOKS: Hooks[Any] = Hooks()


def referring(kind: str) -> Callable[[Tx, AnyResource], Iterable[Ref]]:
    """Return a `Watches` mapper that finds the resources of `kind` that reference the written resource.

    See `Kind.references`.
    """
    return lambda tx, target: (ref for ref in referrers.find(tx, target.ref) if ref.kind == kind)


class ControllerWatches:
    """The `WatchTable` built from a set of controllers' declarations."""

    list_debounce_seconds = 0.25
    """How long a custom resource that lists a kind may wait, so that one reconcile covers several writes."""

    def __init__(self, controllers: Iterable[Any]) -> None:
        self._hooks: dict[str, Hooks[Any]] = {}
        self._owns: dict[tuple[str, type], Owns[Any]] = {}
        self._watches: dict[tuple[type, Write], list[tuple[str, Watches[Any]]]] = defaultdict(list)
        for controller in controllers:
            self._hooks[controller.kind] = getattr(controller, "hooks", NO_HOOKS)
            for declared in getattr(controller, "watches", ()):
                if isinstance(declared, Owns):
                    self._owns[controller.kind, declared.kind] = declared
                else:
                    for write in declared.on:
                        self._watches[declared.kind, write].append((controller.kind, declared))

    def written(self, tx: Tx, write: Write, resource: AnyResource, before: AnyResource | None = None) -> None:
        hooks = self._hooks.get(resource.ref.kind, NO_HOOKS)
        if write == "spec" and before is not None and hooks.replaced is not None:
            hooks.replaced(tx, before, resource)
        if write == "status" and hooks.status is not None:
            hooks.status(tx, before, resource)
        elif write == "spec" and hooks.spec is not None:
            hooks.spec(tx, resource)
        elif write == "removal" and hooks.removal is not None:
            hooks.removal(tx, resource)
        elif isinstance(resource, Defined) and resource.deleting and before is not None and not before.deleting:
            removal.cancel_runs(tx, resource)
        labels = resource.labels, (before or resource).labels
        subscriptions.enqueue_readers(tx, resource.ref, *labels, list_delay_seconds=self.list_debounce_seconds)
        for watcher, watch in self._watches.get((type(resource), write), ()):
            if watch.needs_label is not None and resources.is_label_unused(tx, *watch.needs_label, "true"):
                continue
            if watch.when is None or before is None or watch.when(before, resource):
                if watch.narrowed is not None and before is not None:
                    keys = watch.narrowed(tx, before, resource)
                else:
                    keys = listing.list_refs(tx, watcher) if watch.keys is None else watch.keys(tx, resource)
                for ref in keys:
                    queue.enqueue(tx, ref, tx.now + watch.debounce_seconds(tx, ref))

    def finalizers(self, tx: Tx, resource: AnyResource) -> tuple[str, ...]:
        hook = self._hooks.get(resource.ref.kind, NO_HOOKS).finalizers
        return () if hook is None else hook(tx, resource)

    def frozen_status(self, tx: Tx, resource: AnyResource) -> Any:
        hook = self._hooks.get(resource.ref.kind, NO_HOOKS).frozen_status
        return resource.status if hook is None else hook(tx, resource)

    def owner_delay_seconds(self, owner: AnyResource, before: AnyResource, after: AnyResource) -> float | None:
        owns = self._owns.get((owner.ref.kind, type(after)))
        if owns is None:
            return 0.0
        is_affected = (after.deleting and not owner.deleting) or owns.when(owner, before, after)
        return owns.debounce_seconds(owner) if is_affected else None
