"""Stores a decision in one transaction."""

from __future__ import annotations

from math import floor
from typing import Any

from rmctl.controllers.fleet import drains, spares
from rmctl.controllers.runtime.decision import (
    Absorb,
    Apply,
    Block,
    CancelDrain,
    Decision,
    Delete,
    FreeSlot,
    Label,
    Preempt,
    Release,
    RequestDrain,
    Reserve,
    TakeSlot,
    Unblock,
    Unconsumed,
    Vacant,
)
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.reservation import Reservation
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.effect import EFFECTS_FINALIZER
from rmctl.resources.resource import Resource, Status
from rmctl.store import effects, events, queue, resources
from rmctl.store.capacity import device_bookings, ledger, machines, move_slots, preemption
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import InsufficientCapacity, StoreError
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
    _change_nodes(tx, decision)
    for change in decision.claims:
        match change:
            case Release(allocation_id=allocation):
                _release(tx, allocation)
            case Preempt():
                _preempt(tx, resource, change)
            case Absorb(allocations=jobs):
                preemption.absorb(tx, resource.uid, jobs)
            case Reserve(allocation=allocation_, labels=labels):
                _check_owner(tx, resource, allocation_)
                ledger.reserve(tx, allocation_, labels)
                if not allocation_.service:
                    spares.consume(tx, allocation_.node)
    for guard in decision.guards:
        _check(tx, guard)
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


def _change_nodes(tx: Tx, decision: Decision) -> None:
    """Everything that concerns nodes, before the claims on them."""
    for machine in decision.machines:
        machines.order(tx, machine)
    for place in decision.sold_out:
        machines.avoid(tx, place)
    for room in decision.rooms:
        ledger.set_room(tx, room.node, room.pool, dict(room.amounts))
        device_bookings.set_devices(tx, room.node, room.devices)
    for block in decision.blocks:
        _block(tx, block)
    for label in decision.labels:
        _label(tx, label)
    for spare in decision.spares:
        spares.tag(tx, spare.node, spare.fields)
    for drain in decision.drains:
        _drain(tx, drain)


def _finalizers(tx: Tx, resource: Resource[Any, Any], decision: Decision, *, opened: bool) -> tuple[str, ...]:
    """The finalizers of the decision, and the runtime's own while an effect is open."""
    wanted = resource.finalizers if decision.finalizers is None else decision.finalizers
    kept = tuple(name for name in wanted if name != EFFECTS_FINALIZER)
    held = EFFECTS_FINALIZER in resource.finalizers
    if held and not opened:
        opened = effects.any_open(tx, resource.uid)
    return (*kept, EFFECTS_FINALIZER) if opened else kept


def _release(tx: Tx, allocation: str) -> None:
    """Wake the reservation that waits for the job to stop, if there is one."""
    released = ledger.release(tx, allocation)
    if released is not None and released.inside is not None and (released.ends_at or tx.now + 1) <= tx.now:
        other = resources.by_uid(tx, released.inside)
        if isinstance(other, Reservation) and other.awaits_jobs:
            queue.enqueue(tx, other.ref)


def _preempt(tx: Tx, resource: Resource[Any, Any], change: Preempt) -> None:
    """Raises InsufficientCapacity if the other reservation has not agreed, or does not any more."""
    other = resources.find(tx, change.reservation)
    booked = () if other is None else ledger.list_allocations(tx, uid=other.uid)
    if not isinstance(other, Reservation) or not booked:
        return
    if not other.yields_to(resource.ref):
        raise InsufficientCapacity(booked[0].node, f"{other.ref} keeps its place")
    now = floor(tx.now * 1000) / 1000  # in whole milliseconds like the clock of a pass, and never after it
    for job in preemption.vacate(tx, other.uid, now if change.at is None else change.at):
        queue.enqueue(tx, job.owner)
    queue.enqueue(tx, other.ref)


def _check_owner(tx: Tx, resource: Resource[Any, Any], allocation: Allocation) -> None:
    """Raises InsufficientCapacity if another reservation that this pass placed has changed or was deleted since."""
    if allocation.owner.kind != "reservation" or allocation.uid == resource.uid:
        return
    other = resources.by_uid(tx, allocation.uid)
    planned = int(allocation.id.rsplit(".", 2)[1])
    if other is None or other.deleting or other.generation != planned:
        raise InsufficientCapacity(allocation.node, f"{allocation.owner} has changed or was deleted")


def _check(tx: Tx, guard: Vacant | Unconsumed | TakeSlot | FreeSlot) -> None:
    match guard:
        case Unconsumed(node=node):
            spares.check_unconsumed(tx, node)
        case Vacant(node=node):
            ledger.check_vacant(tx, node)
        case TakeSlot(slot=slot, most=None):
            move_slots.wait(tx, slot)
        case TakeSlot(slot=slot, most=int(most)):
            move_slots.take(tx, slot, most)
        case FreeSlot(uid=uid):
            move_slots.free(tx, uid)


def _block(tx: Tx, change: Block | Unblock) -> None:
    match change:
        case Block(node=node, reason=reason, cause=cause):
            ledger.block(tx, node, reason, cause)
        case Unblock(node=node, reason=reason, cause=cause):
            ledger.unblock(tx, node, reason, cause)


def _label(tx: Tx, change: Label) -> None:
    found = resources.find(tx, change.ref)
    if found is not None:
        others = {key: value for key, value in found.labels.items() if key != change.key}
        resources.replace(tx, found, labels=others if change.value is None else {**others, change.key: change.value})


def _drain(tx: Tx, change: RequestDrain | CancelDrain) -> None:
    match change:
        case RequestDrain(node=node, spec=spec):
            drains.request(tx, node, spec)
        case CancelDrain(node=node, reason=reason):
            drains.cancel(tx, node, reason)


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
