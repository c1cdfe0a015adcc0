"""Runs the reservation controller on a real store.

Jobs are bare claims that the test starts and stops.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from rmctl.controllers.fleet.changes import Release
from rmctl.controllers.fleet.domain import FleetDomain
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.kinds.reservation.controller import ReservationController
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.runtime.reconcile_loop import ReconcileLoop
from rmctl.controllers.scheduling.settings import DEFAULT_SCHEDULING, Scheduling
from rmctl.resources import conditions
from rmctl.resources.devices import Booking, Device
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.reservation import Reservation
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.event import LIFECYCLE_EVENTS
from rmctl.store import events, queue, resources
from rmctl.store.capacity import device_bookings, ledger
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import InsufficientCapacity
from tests.support.builders import POOL, a_pool
from tests.support.fake_environment import FakeClock
from tests.support.queue_keys import reconcile_next
from tests.support.stores import open_store

LABELS = {"rmctl/cap.devices.limits": "1"}
START = 1_000_000.0
MAX_RECONCILES = 300


class ClaimReleaser:
    """Stands in for the job controller: reconciling the pool releases the claims of stopped jobs."""

    kind = "pool"

    def __init__(self) -> None:
        self.stopped: tuple[str, ...] = ()

    def observe(self, resource: Pool, reader: FleetReader) -> None:
        return None

    def decide(self, resource: Pool, view: None, facts: Facts) -> Decision:
        return Decision(resource.status, ledger_changes=tuple(map(Release, self.stopped)))


class ReservationWorld:
    def __init__(self, directory: Path, scheduling: Scheduling = DEFAULT_SCHEDULING, **nodes: int) -> None:
        """`nodes` maps node names to GPU counts."""
        self.clock = FakeClock(START)
        self.store = open_store(directory, self.clock)
        self.store.write(lambda tx: resources.create(tx, POOL, a_pool()))
        for name, count in nodes.items():
            self.node(name, count)
        self.fleet = Fleet(self.store, scheduling)
        self.fleet.hydrate()
        self._jobs = ClaimReleaser()
        controllers = {"reservation": ReservationController(), "pool": self._jobs}
        self._reconciler = ReconcileLoop(
            self.store, FleetDomain(self.fleet, self.clock), self.clock, controllers, started_at=START
        )
        self.settle()

    def node(self, name: str, count: int) -> None:
        devices = tuple(Device(f"{name}-{index}", "gpu") for index in range(count))
        self.store.write(lambda tx: resources.create(tx, Ref("node", name), {"pool": POOL.name}, labels=LABELS))
        self.store.write(lambda tx: ledger.set_capacity(tx, name, POOL.name, {"vcpu": (4000, 4000)}))
        self.store.write(lambda tx: device_bookings.set_devices(tx, name, devices))

    def reserve(self, name: str, gpus: int = 0, *, project: str = "default", **spec: Any) -> None:
        """Create or replace a reservation, unless it is being deleted. Does not reconcile."""
        document = {"pool": POOL.name, **({"devices": [{"class": "gpu", "count": gpus}]} if gpus else {}), **spec}
        ref = Ref("reservation", name, project)

        def put(tx) -> None:
            existing = resources.find(tx, ref)
            if existing is None:
                resources.create(tx, ref, document)
            elif not existing.deleting:
                resources.replace(tx, existing, document=document)

        self.store.write(put)
        self.clock.time += 0.001

    def delete(self, name: str) -> None:
        self.store.write(lambda tx: resources.request_deletion(tx, resources.get(tx, self.ref(name))))

    def job(self, name: str, reservation: str, *devices: str) -> bool:
        """Run a job on these devices inside the reservation. Returns False if the ledger rejects it."""
        stored = self.find(reservation)
        assert stored is not None
        (booked, *_) = [
            allocation
            for allocation in self.allocations(stored.uid)
            if set(devices) <= {booking.device for booking in allocation.devices}
        ]
        allocation = Allocation(
            name, f"u-{name}", Ref("job", name, "default"), name, POOL.name, booked.node, 100, inside=stored.uid,
            devices=tuple(map(Booking, devices)), starts_at=self.clock.time, ends_at=booked.ends_at,
        )  # fmt: skip
        try:
            self.store.write(lambda tx: ledger.reserve(tx, allocation))
        except InsufficientCapacity:
            return False
        return True

    def stop(self, *jobs: str) -> None:
        """Stop these jobs and release their claims."""
        self._jobs.stopped = jobs
        self.store.write(lambda tx: queue.enqueue(tx, POOL))
        self.run_due()
        self._jobs.stopped = ()

    def stopping_jobs(self) -> list[str]:
        """The jobs that have been asked to stop."""
        return [
            allocation.id
            for allocation in self.allocations()
            if allocation.inside and allocation.ends_at and allocation.ends_at <= self.clock.time
        ]

    def run_due(self) -> int:
        """Reconcile ready keys, including those enqueued by freed capacity, until none remain. Returns the count."""
        number = 0
        while self.run_one() or self._offer_capacity():
            number += 1
            assert number < MAX_RECONCILES, "the reservations did not converge"
        return number

    def run_one(self) -> bool:
        """Reconcile the key that has been ready longest. Returns False if no key is ready."""
        return reconcile_next(self.store, self._reconciler)

    def _offer_capacity(self) -> bool:
        """Make the backlog's next offer, as the reconcile loop would. Returns False if nothing was enqueued."""

        def offer(tx: Tx) -> bool:
            self.fleet.backlog(POOL.name).offer(tx)
            due = queue.next_due(tx)
            return due is not None and due <= tx.now

        return self.store.write(offer)

    def settle(self, seconds: float = 0.0) -> int:
        """Advance the clock, enqueue every reservation, and reconcile all ready keys."""
        self.clock.time += seconds
        with self.store.read() as tx:
            refs = [reservation.ref for reservation in resources.list_all(tx, "reservation")]
        for ref in refs:
            self.store.write(lambda tx, ref=ref: queue.enqueue(tx, ref))
        return self.run_due()

    def ref(self, name: str) -> Ref:
        project, _, plain = name.rpartition("/")
        return Ref("reservation", plain, project or "default")

    def find(self, name: str) -> Reservation | None:
        with self.store.read() as tx:
            reservation = resources.find(tx, self.ref(name))
        assert reservation is None or isinstance(reservation, Reservation)
        return reservation

    def allocations(self, uid: str | None = None) -> tuple[Allocation, ...]:
        with self.store.read() as tx:
            return ledger.list_allocations(tx, uid=uid)

    def places(self, name: str) -> list[str]:
        """The reservation's booked devices, or its nodes if it has no devices."""
        reservation = self.find(name)
        booked = self.allocations(reservation.uid) if reservation else ()
        return sorted(booking.device for allocation in booked for booking in allocation.devices) or [
            allocation.node for allocation in booked
        ]

    def condition_tuple(self, name: str, type_: str = "Ready") -> tuple[str, str, str] | None:
        reservation = self.find(name)
        condition = conditions.find(reservation.status.conditions, type_) if reservation else None
        return None if condition is None else (condition.status, condition.reason, condition.message)

    def events(self, name: str) -> list[str]:
        """The reservation's events as `TYPE MESSAGE`, oldest first, excluding generic lifecycle events."""
        reservation = self.find(name)
        with self.store.read() as tx:
            listed = events.list_for(
                tx, uid=reservation.uid if reservation else "", limit=100, without=LIFECYCLE_EVENTS
            )
        return [f"{event.type} {event.message}" for event in reversed(listed)]

    def close(self) -> None:
        self.store.close()
