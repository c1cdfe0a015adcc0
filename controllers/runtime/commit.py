"""Commits a controller's decision atomically."""

from __future__ import annotations

from typing import Any

from rmctl.controllers.runtime.decision import Apply, Decision, Delete
from rmctl.resources.canonical_json import Document
from rmctl.resources.records.effect import EFFECTS_FINALIZER
from rmctl.resources.registry import stored_kind
from rmctl.resources.resource import ManagedResource, Status
from rmctl.store import effects, events, queue, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import StoreError
from rmctl.store.queue import QueueClaim
from rmctl.store.specs import managed_fields, texts

CONTROLLER = "controller"
"""The field manager name for fields that controllers apply to their children."""

MIN_DELAY_SECONDS = 0.001
"""After a shorter delay, the next reconcile could see the same rounded time."""


def commit(tx: Tx, claim: QueueClaim, resource: ManagedResource[Any, Any], decision: Decision) -> None:
    """Store a reconcile's decision, provided that its claim and the resource version it read are still valid.

    Raises ClaimLost, Conflict, InsufficientCapacity or EffectMismatch, in which case nothing is stored.
    """
    if resource.deleting:
        queue.check_claim(tx, claim)
    try:
        stored = _store(tx, resource, decision)
    except StoreError:
        resources.check(tx, resource)
        raise
    if stored is None or (decision.remove and resources.request_deletion(tx, stored) is None):
        return
    if resources.remove_if_free(tx, stored):
        return
    if decision.requeue_after is None:
        queue.settle(tx, claim)
    elif 0 < decision.requeue_after < MIN_DELAY_SECONDS:
        queue.requeue(tx, claim, MIN_DELAY_SECONDS)
    else:
        queue.requeue(tx, claim, decision.requeue_after)


def _store(tx: Tx, resource: ManagedResource[Any, Any], decision: Decision) -> ManagedResource[Any, Any] | None:
    """Write the decision, and return the resource unless it was removed.

    If the resource has changed, `commit` turns any error here into a Conflict.
    """
    for change in (*decision.changes, *decision.ledger_changes, *decision.guards):
        change.apply(tx, resource)
    for key in decision.cancel:
        effects.withdraw(tx, resource.uid, key)
    records = [effects.record(tx, resource, effect) for effect in decision.effects]
    texts.put(tx, decision.texts)
    for child in decision.children:
        _sync_child(tx, resource, child)
    event_ids = [events.add(tx, resource.ref, resource.uid, event) for event in decision.events]
    status = decision.status
    if decision.cite is not None and isinstance(status, Status):
        cited = event_ids[decision.events.index(decision.cite)]
        status = status.model_copy(update={"decision": str(cited)})
    finalizers = _finalizers(tx, resource, decision, opened=any(not effect.final for effect in records))
    stored: ManagedResource[Any, Any] | None = resource
    is_last_write = resource.deleting and not finalizers and stored_kind(resource.ref.kind).omits_final_revision
    if decision.postponed:
        resources.check(tx, resource)
    elif is_last_write and resources.finalize(tx, resource, status):
        stored = None
    else:
        stored = resources.replace_status(tx, resource, status, finalizers=finalizers, is_frozen=decision.is_frozen)
    for ref in decision.enqueue:
        queue.enqueue(tx, ref)
    return stored


def _finalizers(tx: Tx, resource: ManagedResource[Any, Any], decision: Decision, *, opened: bool) -> tuple[str, ...]:
    """Return the decision's finalizers, plus the runtime's own finalizer while any effect is open."""
    desired = resource.finalizers if decision.finalizers is None else decision.finalizers
    others = tuple(name for name in desired if name != EFFECTS_FINALIZER)
    held = EFFECTS_FINALIZER in resource.finalizers
    if held and not opened:
        opened = effects.any_open(tx, resource.uid)
    return (*others, EFFECTS_FINALIZER) if opened else others


def _sync_child(tx: Tx, owner: ManagedResource[Any, Any], change: Apply | Delete) -> None:
    if isinstance(change, Apply) and change.owned and not change.takes_over and not owner.status.observed_generation:
        resources.assume_missing(tx, change.ref)  # the owner's first reconcile
    existing = resources.find(tx, change.ref)
    match change:
        case Delete():
            if existing is not None and existing.owner == owner.uid:
                resources.request_deletion(tx, existing)
        case Apply() if existing is None:
            created = resources.create(
                tx,
                change.ref,
                {**change.initial, **change.spec},
                labels=change.labels,
                finalizers=change.finalizers,
                owner=owner.uid if change.owned else None,
                spec=change.parsed,
            )
            managed_fields.put(tx, created.uid, CONTROLLER, {"spec": change.spec})
        case Apply() if existing.owner == owner.uid and not existing.deleting:
            _reapply(tx, existing, change)
        case Apply(takes_over=True) if not existing.deleting:
            _reapply(tx, resources.hand_over(tx, existing, owner), change)
        case Apply():
            return


def _reapply(tx: Tx, existing: ManagedResource[Any, Any], change: Apply) -> None:
    """Update a child, preserving fields set by others and removing fields that this controller no longer applies."""
    last_applied: Document = (managed_fields.find(tx, existing.uid, CONTROLLER) or {}).get("spec", {})
    unmanaged = {key: value for key, value in existing.document.items() if key not in last_applied}
    stored = resources.replace(
        tx, existing, document={**unmanaged, **change.spec}, labels={**existing.labels, **change.labels}
    )
    if stored is not existing:
        managed_fields.put(tx, existing.uid, CONTROLLER, {"spec": change.spec})
