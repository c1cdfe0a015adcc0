"""Reservations over a real store and real passes; their jobs are claims that stop when the test says so."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from rmctl.controllers.fleet.changes import Release
from rmctl.controllers.fleet.domain import FleetDomain
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.kinds.reservation.controller import ReservationController
from rmctl.controllers.placement_settings import PLAIN, Scheduling
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.runtime.passes import Passes
from rmctl.resources import conditions
from rmctl.resources.devices import Booking, Device
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.reservation import Reservation
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.event import CHRONICLE
from rmctl.store import events, queue, resources
from rmctl.store.capacity import device_bookings, ledger
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import InsufficientCapacity
from tests.support.builders import POOL, a_pool
from tests.support.fake_environment import Clocked
from tests.support.queue_keys import reconcile_next
from tests.support.stores import open_store

LABELS = {"rmctl/cap.devices.limits": "1"}
START = 1_000_000.0
MOST_PASSES = 300


class Stops:
    """Stands for the passes of jobs: the pool's pass releases the claims of jobs that have stopped."""

    kind = "pool"

    def __init__(self) -> None:
        self.stopped: tuple[str, ...] = ()

    def observe(self, resource: Pool, reader: FleetReader) -> None:
        return None

    def decide(self, resource: Pool, view: None, facts: Facts) -> Decision:
        return Decision(resource.status, claims=tuple(map(Release, self.stopped)))


class ReservationWorld:
    def __init__(self, folder: Path, scheduling: Scheduling = PLAIN, **nodes: int) -> None:
        """`nodes` are names with their number of GPUs."""
        self.clock = Clocked(START)
        self.store = open_store(folder, self.clock)
        self.store.write(lambda tx: resources.create(tx, POOL, a_pool()))
        for name, count in nodes.items():
            self.node(name, count)
        self.fleet = Fleet(self.store, scheduling)
        self.fleet.hydrate()
        self._jobs = Stops()
        controllers = {"reservation": ReservationController(), "pool": self._jobs}
        self._passes = Passes(
            self.store, FleetDomain(self.fleet, self.clock), self.clock, controllers, started_at=START
        )
        self.settle()

    def node(self, name: str, count: int) -> None:
        cards = tuple(Device(f"{name}-{at}", "gpu") for at in range(count))
        self.store.write(lambda tx: resources.create(tx, Ref("node", name), {"pool": POOL.name}, labels=LABELS))
        self.store.write(lambda tx: ledger.set_room(tx, name, POOL.name, {"vcpu": (4000, 4000)}))
        self.store.write(lambda tx: device_bookings.set_devices(tx, name, cards))

    def reserve(self, name: str, gpus: int = 0, *, project: str = "default", **spec: Any) -> None:
        """Create or replace a reservation, unless it is being deleted. No pass runs yet."""
        document = {"pool": POOL.name, **({"devices": [{"class": "gpu", "count": gpus}]} if gpus else {}), **spec}
        ref = Ref("reservation", name, project)

        def put(tx) -> None:
            found = resources.find(tx, ref)
            if found is None:
                resources.create(tx, ref, document)
            elif not found.deleting:
                resources.replace(tx, found, document=document)

        self.store.write(put)
        self.clock.time += 0.001

    def delete(self, name: str) -> None:
        self.store.write(lambda tx: resources.request_deletion(tx, resources.get(tx, self.ref(name))))

    def job(self, name: str, reservation: str, *devices: str) -> bool:
        """Run a job with these devices in the reservation. False if the ledger refuses it."""
        found = self.find(reservation)
        assert found is not None
        (booked, *_) = [one for one in self.claims(found.uid) if set(devices) <= {card.device for card in one.devices}]
        claim = Allocation(
            name, f"u-{name}", Ref("job", name, "default"), name, POOL.name, booked.node, 100, inside=found.uid,
            devices=tuple(map(Booking, devices)), starts_at=self.clock.time, ends_at=booked.ends_at,
        )  # fmt: skip
        try:
            self.store.write(lambda tx: ledger.reserve(tx, claim))
        except InsufficientCapacity:
            return False
        return True

    def stop(self, *jobs: str) -> None:
        """These jobs have stopped, and their passes release their claims."""
        self._jobs.stopped = jobs
        self.store.write(lambda tx: queue.enqueue(tx, POOL))
        self.run_due()
        self._jobs.stopped = ()

    def leaving(self) -> list[str]:
        """Jobs that have been told to stop."""
        return [one.id for one in self.claims() if one.inside and one.ends_at and one.ends_at <= self.clock.time]

    def run_due(self) -> int:
        """Run the passes that are due, and those that a gain of capacity wakes, until none is. Returns their number."""
        number = 0
        while self.run_one() or self._wake():
            number += 1
            assert number < MOST_PASSES, "the reservations do not come to rest"
        return number

    def run_one(self) -> bool:
        """Run the pass that has been due for longest. False if none is due."""
        return reconcile_next(self.store, self._passes)

    def _wake(self) -> bool:
        """Make the backlog's next offer, as the reconcile loop does. False if that has enqueued nothing."""

        def offer(tx: Tx) -> bool:
            self.fleet.backlog(POOL.name).offer(tx)
            due = queue.next_due(tx)
            return due is not None and due <= tx.now

        return self.store.write(offer)

    def settle(self, seconds: float = 0.0) -> int:
        """Let time pass, wake every reservation, and run the passes that are due."""
        self.clock.time += seconds
        with self.store.read() as tx:
            refs = [one.ref for one in resources.list_all(tx, "reservation")]
        for ref in refs:
            self.store.write(lambda tx, ref=ref: queue.enqueue(tx, ref))
        return self.run_due()

    def ref(self, name: str) -> Ref:
        project, _, plain = name.rpartition("/")
        return Ref("reservation", plain, project or "default")

    def find(self, name: str) -> Reservation | None:
        with self.store.read() as tx:
            found = resources.find(tx, self.ref(name))
        assert found is None or isinstance(found, Reservation)
        return found

    def claims(self, uid: str | None = None) -> tuple[Allocation, ...]:
        with self.store.read() as tx:
            return ledger.list_allocations(tx, uid=uid)

    def places(self, name: str) -> list[str]:
        """The devices that a reservation has booked, or its nodes if it has none."""
        found = self.find(name)
        booked = self.claims(found.uid) if found else ()
        return sorted(card.device for one in booked for card in one.devices) or [one.node for one in booked]

    def says(self, name: str, type_: str = "Ready") -> tuple[str, str, str] | None:
        found = self.find(name)
        said = conditions.find(found.status.conditions, type_) if found else None
        return None if said is None else (said.status, said.reason, said.message)

    def events(self, name: str) -> list[str]:
        """`TYPE MESSAGE` of the reservation's events, the oldest first, without those of every resource."""
        found = self.find(name)
        with self.store.read() as tx:
            listed = events.list_for(tx, uid=found.uid if found else "", limit=100, without=CHRONICLE)
        return [f"{one.type} {one.message}" for one in reversed(listed)]

    def close(self) -> None:
        self.store.close()
