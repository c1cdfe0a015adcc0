"""Stores a decision in one transaction."""

from __future__ import annotations

from typing import Any

from rmctl.controllers.runtime.decision import Apply, Decision, Delete
from rmctl.resources.canonical_json import Document
from rmctl.resources.records.effect import EFFECTS_FINALIZER
from rmctl.resources.resource import Resource, Status
from rmctl.store import effects, events, queue, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import StoreError
from rmctl.store.queue import Claim
from rmctl.store.specs import managed_fields, texts

CONTROLLER = "controller"
"""The field manager of the fields that controllers apply to their children."""


def commit(tx: Tx, claim: Claim, resource: Resource[Any, Any], decision: Decision) -> None:
    """Store everything that a pass decided, if its claim and the version that it read are still valid.

    Raises ClaimLost, Conflict, InsufficientCapacity or EffectMismatch; then nothing is stored.
    """
    if resource.deleting:
        queue.check_claim(tx, claim)
    try:
        stored = _store(tx, resource, decision)
    except StoreError:
        resources.check(tx, resource)
        raise
    if decision.remove and resources.request_deletion(tx, stored) is None:
        return
    if resources.remove_if_free(tx, stored):
        return
    if decision.requeue_after is None:
        queue.settle(tx, claim)
    else:
        queue.requeue(tx, claim, decision.requeue_after)


def _store(tx: Tx, resource: Resource[Any, Any], decision: Decision) -> Resource[Any, Any]:
    """Write the decision. If the resource has changed, `commit` turns any error here into a Conflict."""
    for change in (*decision.changes, *decision.claims, *decision.guards):
        change.apply(tx, resource)
    for key in decision.cancel:
        effects.withdraw(tx, resource.uid, key)
    wanted = [effects.record(tx, resource, effect) for effect in decision.effects]
    texts.put(tx, decision.texts)
    for child in decision.children:
        _child(tx, resource, child)
    numbers = [events.add(tx, resource.ref, resource.uid, event) for event in decision.events]
    status = decision.status
    if decision.cite is not None and isinstance(status, Status):
        cited = numbers[decision.events.index(decision.cite)]
        status = status.model_copy(update={"decision": str(cited)})
    finalizers = _finalizers(tx, resource, decision, opened=any(not effect.final for effect in wanted))
    stored = resources.replace_status(tx, resource, status, finalizers=finalizers)
    for ref in decision.wake:
        queue.enqueue(tx, ref)
    return stored


def _finalizers(tx: Tx, resource: Resource[Any, Any], decision: Decision, *, opened: bool) -> tuple[str, ...]:
    """The finalizers of the decision, and the runtime's own while an effect is open."""
    wanted = resource.finalizers if decision.finalizers is None else decision.finalizers
    kept = tuple(name for name in wanted if name != EFFECTS_FINALIZER)
    held = EFFECTS_FINALIZER in resource.finalizers
    if held and not opened:
        opened = effects.any_open(tx, resource.uid)
    return (*kept, EFFECTS_FINALIZER) if opened else kept


def _child(tx: Tx, owner: Resource[Any, Any], change: Apply | Delete) -> None:
    found = resources.find(tx, change.ref)
    match change:
        case Delete():
            if found is not None and found.owner == owner.uid:
                resources.request_deletion(tx, found)
        case Apply() if found is None:
            made = resources.create(
                tx,
                change.ref,
                {**change.initial, **change.spec},
                labels=change.labels,
                finalizers=change.finalizers,
                owner=owner.uid if change.owned else None,
            )
            managed_fields.put(tx, made.uid, CONTROLLER, {"spec": change.spec})
        case Apply() if found.owner == owner.uid and not found.deleting:
            _reapply(tx, found, change)
        case Apply():
            return


def _reapply(tx: Tx, found: Resource[Any, Any], change: Apply) -> None:
    """Keep the fields that others set, and remove those that this controller applied before and does not any more."""
    last: Document = (managed_fields.find(tx, found.uid, CONTROLLER) or {}).get("spec", {})
    kept = {key: value for key, value in found.document.items() if key not in last}
    stored = resources.replace(tx, found, document={**kept, **change.spec}, labels={**found.labels, **change.labels})
    if stored is not found:
        managed_fields.put(tx, found.uid, CONTROLLER, {"spec": change.spec})
