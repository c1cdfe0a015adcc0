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
from rmctl.resources.records.machine import NewMachine, SoldOut
from rmctl.resources.records.move_slot import MoveSlot
from rmctl.resources.resource import Resource
from rmctl.store import queue, resources
from rmctl.store.capacity import device_bookings, ledger, machines, move_slots, preemption
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import InsufficientCapacity


@dataclass(frozen=True)
class Reserve:
    """Claim capacity on a node, if the ledger has it and the node has these labels; the value "*" matches any."""

    allocation: Allocation
    labels: Mapping[str, str] = field(default_factory=dict)

    def apply(self, tx: Tx, owner: Resource[Any, Any]) -> None:
        self._check_reservation(tx, owner)
        ledger.reserve(tx, self.allocation, self.labels)
        if not self.allocation.service:
            spares.consume(tx, self.allocation.node)

    def _check_reservation(self, tx: Tx, owner: Resource[Any, Any]) -> None:
        """Raises InsufficientCapacity if the allocation is for another reservation that has changed since."""
        allocation = self.allocation
        if allocation.owner.kind != "reservation" or allocation.uid == owner.uid:
            return
        other = resources.by_uid(tx, allocation.uid)
        planned = int(allocation.id.rsplit(".", 2)[1])
        if other is None or other.deleting or other.generation != planned:
            raise InsufficientCapacity(allocation.node, f"{allocation.owner} has changed or was deleted")


@dataclass(frozen=True)
class Release:
    """Release a claim; repeating it changes nothing."""

    allocation_id: str

    def apply(self, tx: Tx, _owner: Resource[Any, Any]) -> None:
        """Also enqueues the reservation that is waiting for the job to stop, if there is one."""
        released = ledger.release(tx, self.allocation_id)
        if released is not None and released.inside is not None and (released.ends_at or tx.now + 1) <= tx.now:
            other = resources.by_uid(tx, released.inside)
            if isinstance(other, Reservation) and other.awaits_jobs:
                queue.enqueue(tx, other.ref)


@dataclass(frozen=True)
class Preempt:
    """End the bookings of a reservation that has agreed to make room for the deciding one, and the time of its jobs.

    `at` is in unix seconds; None means now. Jobs are told, and hold their capacity until they have stopped.
    """

    reservation: Ref
    at: float | None = None

    def apply(self, tx: Tx, owner: Resource[Any, Any]) -> None:
        """Raises InsufficientCapacity if the other reservation has not agreed, or no longer does."""
        other = resources.find(tx, self.reservation)
        booked = () if other is None else ledger.list_allocations(tx, uid=other.uid)
        if not isinstance(other, Reservation) or not booked:
            return
        if not other.yields_to(owner.ref):
            raise InsufficientCapacity(booked[0].node, f"{other.ref} keeps its place")
        now = floor(tx.now * 1000) / 1000  # in whole milliseconds like a reconcile's clock, and never after it
        for job in preemption.vacate(tx, other.uid, now if self.at is None else self.at):
            queue.enqueue(tx, job.owner)
        queue.enqueue(tx, other.ref)


@dataclass(frozen=True)
class Absorb:
    """Count jobs whose time is over as jobs of the deciding reservation until they have stopped.

    The reservation can then claim the capacity that they still use.
    """

    allocations: tuple[str, ...]

    def apply(self, tx: Tx, owner: Resource[Any, Any]) -> None:
        preemption.absorb(tx, owner.uid, self.allocations)


Claiming = Reserve | Release | Preempt | Absorb


@dataclass(frozen=True)
class Vacant:
    """Refuse the decision if a claim stands on the node: its machine is about to be terminated."""

    node: str

    def apply(self, tx: Tx, _owner: Resource[Any, Any]) -> None:
        ledger.check_vacant(tx, self.node)


@dataclass(frozen=True)
class Unconsumed:
    """Refuse the decision if the spare has taken a job: it is an ordinary node from then on."""

    node: str

    def apply(self, tx: Tx, _owner: Resource[Any, Any]) -> None:
        spares.check_unconsumed(tx, self.node)


@dataclass(frozen=True)
class TakeSlot:
    """Let a job begin its move, or only wait for its turn if `most` is None.

    `most` is how many jobs of the pool may move at once. The decision is refused if there are as many already, or if
    the other copy of the bundle moves.
    """

    slot: MoveSlot
    most: int | None = None

    def apply(self, tx: Tx, _owner: Resource[Any, Any]) -> None:
        if self.most is None:
            move_slots.wait(tx, self.slot)
        else:
            move_slots.take(tx, self.slot, self.most)


@dataclass(frozen=True)
class FreeSlot:
    """End the move of a job, and wake the jobs that wait for their turn; repeating it changes nothing."""

    uid: str

    def apply(self, tx: Tx, _owner: Resource[Any, Any]) -> None:
        move_slots.free(tx, self.uid)


@dataclass(frozen=True)
class Room:
    """The capacity of a node: by resource (vcpu in thousandths, cores, memory in MiB) the total and the claimable part.

    `devices` are in the order in which the node lists them. Existing claims stay.
    """

    node: str
    pool: str
    amounts: Mapping[str, tuple[int, int]]
    devices: tuple[Device, ...] = ()

    def apply(self, tx: Tx, _owner: Resource[Any, Any]) -> None:
        ledger.set_room(tx, self.node, self.pool, dict(self.amounts))
        device_bookings.set_devices(tx, self.node, self.devices)


@dataclass(frozen=True)
class Block:
    """Add a reason why a node takes no new jobs."""

    node: str
    reason: str
    cause: str = ""

    def apply(self, tx: Tx, _owner: Resource[Any, Any]) -> None:
        ledger.block(tx, self.node, self.reason, self.cause)


@dataclass(frozen=True)
class Unblock:
    node: str
    reason: str
    cause: str = ""

    def apply(self, tx: Tx, _owner: Resource[Any, Any]) -> None:
        ledger.unblock(tx, self.node, self.reason, self.cause)


@dataclass(frozen=True)
class TagSpare:
    """Change fields of a node's `spare`, or make the node an ordinary one if `fields` is None."""

    node: str
    fields: Document | None

    def apply(self, tx: Tx, _owner: Resource[Any, Any]) -> None:
        spares.tag(tx, self.node, self.fields)


@dataclass(frozen=True)
class RequestDrain:
    """Drain a node by this spec. A drain that runs there already is only ever made stricter."""

    node: str
    spec: Document

    def apply(self, tx: Tx, _owner: Resource[Any, Any]) -> None:
        drains.request(tx, self.node, self.spec)


@dataclass(frozen=True)
class CancelDrain:
    node: str
    reason: str

    def apply(self, tx: Tx, _owner: Resource[Any, Any]) -> None:
        drains.cancel(tx, self.node, self.reason)


@dataclass(frozen=True)
class AddNode:
    """Create a node whose instance is yet to be launched. Claims of the same decision may use its capacity."""

    machine: NewMachine

    def apply(self, tx: Tx, _owner: Resource[Any, Any]) -> None:
        machines.order(tx, self.machine)


@dataclass(frozen=True)
class Avoid:
    """Stop launching an instance type in a place for a while."""

    place: SoldOut

    def apply(self, tx: Tx, _owner: Resource[Any, Any]) -> None:
        machines.avoid(tx, self.place)
