"""The changes to capacity, nodes and drains that a decision can contain."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import floor
from typing import Any

from rmctl.controllers.fleet import drains, spares
from rmctl.resources.canonical_json import Document
from rmctl.resources.devices import Device
from rmctl.resources.kinds.reservation import Reservation
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.machine import LaunchBackoff, LaunchRequest
from rmctl.resources.records.move_slot import MoveSlot
from rmctl.resources.resource import ManagedResource
from rmctl.resources.values import changed
from rmctl.store import queue, resources
from rmctl.store.capacity import device_bookings, ledger, machines, move_slots, preemption
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import InsufficientCapacity
from rmctl.store.notifications import JobOutranked


@dataclass(frozen=True)
class Reserve:
    """Allocate capacity on a node, provided that the capacity is free and the node has the required labels.

    The label value "*" matches any value.
    """

    allocation: Allocation
    labels: Mapping[str, str] = field(default_factory=dict)
    resumes: bool = False

    def apply(self, tx: Tx, owner: ManagedResource[Any, Any]) -> None:
        self._check_reservation(tx, owner)
        ledger.reserve(tx, self.allocation, self.labels, resumes=self.resumes)
        if not self.allocation.service:
            spares.take(tx, self.allocation)

    def _check_reservation(self, tx: Tx, owner: ManagedResource[Any, Any]) -> None:
        """Raise InsufficientCapacity if the allocation is for another reservation that has changed since planning."""
        allocation = self.allocation
        if allocation.owner.kind != "reservation" or allocation.uid == owner.uid:
            return
        other = resources.by_uid(tx, allocation.uid)
        planned = int(allocation.id.rsplit(".", 2)[1])
        if other is None or other.deleting or other.generation != planned:
            raise InsufficientCapacity(allocation.node, f"{allocation.owner} has changed or was deleted")


@dataclass(frozen=True)
class Release:
    """Release an allocation. Idempotent."""

    allocation_id: str

    def apply(self, tx: Tx, owner: ManagedResource[Any, Any]) -> None:
        """Release the allocation, and enqueue the reservation that was waiting for its job to stop, if any."""
        released = ledger.release(tx, self.allocation_id, owner.uid)
        if released is not None and released.inside is not None and (released.ends_at or tx.now + 1) <= tx.now:
            other = resources.by_uid(tx, released.inside)
            if isinstance(other, Reservation) and other.awaits_jobs:
                queue.enqueue(tx, other.ref)


@dataclass(frozen=True)
class Prolong:
    """Move an allocation's estimated end. None makes it indefinite."""

    allocation: Allocation
    ends_at: float | None

    def apply(self, tx: Tx, _owner: ManagedResource[Any, Any]) -> None:
        ledger.prolong(tx, changed(self.allocation, ends_at=self.ends_at))


@dataclass(frozen=True)
class Amend:
    """Change the end, reservation or tenure of a job's allocation. The caller has checked that the new terms fit."""

    before: Allocation
    after: Allocation

    def apply(self, tx: Tx, owner: ManagedResource[Any, Any]) -> None:
        if ledger.find(tx, self.before.id) != self.before:
            raise InsufficientCapacity(self.before.node, f"a job on {self.before.node} has changed")
        preemption.store_terms(tx, self.after)
        if self.after.uid != owner.uid:
            queue.enqueue(tx, self.after.owner)
        elif self.before.inside is not None and (former := resources.by_uid(tx, self.before.inside)) is not None:
            queue.enqueue(tx, former.ref)


@dataclass(frozen=True)
class Preempt:
    """End another reservation's bookings and jobs, to free capacity for the reservation being reconciled.

    The other reservation must have agreed to be preempted. `at` is the Unix time of the preemption; None means now. The
    jobs are notified, and hold their capacity until they have stopped.
    """

    reservation: Ref
    at: float | None = None

    def apply(self, tx: Tx, owner: ManagedResource[Any, Any]) -> None:
        """Raises InsufficientCapacity if the other reservation has not agreed to yield, or no longer agrees."""
        other = resources.find(tx, self.reservation)
        booked = () if other is None else ledger.list_allocations(tx, uid=other.uid)
        if not isinstance(other, Reservation) or not booked:
            return
        if not other.yields_to(owner.ref):
            raise InsufficientCapacity(booked[0].node, f"{other.ref} has not agreed to be preempted")
        now = floor(tx.now * 1000) / 1000  # rounded down, so it is never ahead of a reconcile's millisecond clock
        for job in preemption.vacate(tx, other.uid, now if self.at is None else self.at):
            queue.enqueue(tx, job.owner)
        queue.enqueue(tx, other.ref)


@dataclass(frozen=True)
class Absorb:
    """Count the jobs of an ended reservation against the reservation being reconciled, until they have stopped.

    This lets the new reservation claim the capacity that those jobs are still using.
    """

    allocations: tuple[str, ...]

    def apply(self, tx: Tx, owner: ManagedResource[Any, Any]) -> None:
        preemption.absorb(tx, owner.uid, self.allocations)


LedgerChange = Reserve | Release | Amend | Preempt | Absorb


@dataclass(frozen=True)
class RequireVacant:
    """Reject the decision if the node has any allocations, because its instance is about to be terminated."""

    node: str

    def apply(self, tx: Tx, _owner: ManagedResource[Any, Any]) -> None:
        ledger.check_vacant(tx, self.node)


@dataclass(frozen=True)
class RequireUnconsumed:
    """Reject the decision if a job has been placed on the spare node, which turns it into a regular node."""

    node: str

    def apply(self, tx: Tx, _owner: ManagedResource[Any, Any]) -> None:
        spares.check_unconsumed(tx, self.node)


@dataclass(frozen=True)
class TakeSlot:
    """Acquire a move slot for a job or, if no limit is given, only add the job to the queue for a slot.

    `limit` caps the concurrent moves in the pool. The decision is rejected if the limit has been reached.
    """

    slot: MoveSlot
    limit: int | None = None

    def apply(self, tx: Tx, _owner: ManagedResource[Any, Any]) -> None:
        if self.limit is None:
            move_slots.wait(tx, self.slot)
        else:
            move_slots.take(tx, self.slot, self.limit)


@dataclass(frozen=True)
class PassTurn:
    """Enqueue the next job in the queue for a move slot, if fewer than `limit` jobs are moving."""

    slot: MoveSlot
    limit: int

    def apply(self, tx: Tx, _owner: ManagedResource[Any, Any]) -> None:
        move_slots.pass_turn(tx, self.slot, self.limit)


@dataclass(frozen=True)
class FreeSlot:
    """Release a job's move slot and enqueue the first job that is waiting for one. Idempotent."""

    uid: str

    def apply(self, tx: Tx, _owner: ManagedResource[Any, Any]) -> None:
        move_slots.free(tx, self.uid)


@dataclass(frozen=True)
class SetCapacity:
    """Set a node's total and allocatable capacity per resource: vcpu in thousandths, cores, and memory in MiB.

    `devices` are in the order reported by the node. Existing allocations are unaffected.
    """

    node: str
    pool: str
    amounts: Mapping[str, tuple[int, int]]
    devices: tuple[Device, ...] = ()

    def apply(self, tx: Tx, _owner: ManagedResource[Any, Any]) -> None:
        ledger.set_capacity(tx, self.node, self.pool, dict(self.amounts))
        device_bookings.set_devices(tx, self.node, self.devices)


@dataclass(frozen=True)
class Block:
    """Add a reason why a node is unschedulable."""

    node: str
    reason: str
    cause: str = ""

    def apply(self, tx: Tx, _owner: ManagedResource[Any, Any]) -> None:
        ledger.block(tx, self.node, self.reason, self.cause)


@dataclass(frozen=True)
class Unblock:
    node: str
    reason: str
    cause: str = ""

    def apply(self, tx: Tx, _owner: ManagedResource[Any, Any]) -> None:
        ledger.unblock(tx, self.node, self.reason, self.cause)


@dataclass(frozen=True)
class MakeSpare:
    """Turn a node that was launched to replace a spare into one, with the `spec.spare` of its predecessor."""

    node: str
    fields: Document

    def apply(self, tx: Tx, _owner: ManagedResource[Any, Any]) -> None:
        spares.convert(tx, self.node, self.fields)


@dataclass(frozen=True)
class TagSpare:
    """Update fields in a node's `spec.spare`, or turn the spare into a regular node if `fields` is None."""

    node: str
    fields: Document | None

    def apply(self, tx: Tx, _owner: ManagedResource[Any, Any]) -> None:
        spares.tag(tx, self.node, self.fields)


@dataclass(frozen=True)
class RequestDrain:
    """Drain a node using this spec. If a drain is already running, the request can only force or shorten it."""

    node: str
    spec: Document

    def apply(self, tx: Tx, _owner: ManagedResource[Any, Any]) -> None:
        drains.request(tx, self.node, self.spec)


@dataclass(frozen=True)
class CancelDrain:
    node: str
    reason: str

    def apply(self, tx: Tx, _owner: ManagedResource[Any, Any]) -> None:
        drains.cancel(tx, self.node, self.reason)


@dataclass(frozen=True)
class AddNode:
    """Create a node whose instance has not been launched yet. Allocations in the same decision may use it."""

    machine: LaunchRequest

    def apply(self, tx: Tx, _owner: ManagedResource[Any, Any]) -> None:
        machines.record_launch(tx, self.machine)


@dataclass(frozen=True)
class Avoid:
    """Temporarily stop launching an instance type in a location."""

    place: LaunchBackoff

    def apply(self, tx: Tx, _owner: ManagedResource[Any, Any]) -> None:
        machines.mark_unavailable(tx, self.place)


@dataclass(frozen=True)
class AwaitOffer:
    """Ask the pool's backlog to enqueue this job once the jobs ahead of it have been tried."""

    pool: str

    def apply(self, tx: Tx, owner: ManagedResource[Any, Any]) -> None:
        tx.notify(JobOutranked(self.pool, owner.uid))
