"""Properties of preemption with random reservations, whose jobs stop at arbitrary times."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Any

import pytest

from rmctl.controllers.scheduling.settings import Scheduling
from rmctl.resources.devices import WHOLE
from rmctl.resources.instants import rfc3339
from rmctl.resources.intervals import Hold, peak
from rmctl.store import resources
from rmctl.store.capacity import capacity_audit
from rmctl.store.notifications import Released, ResourceDeleted, ResourceWritten
from tests.support.reservation_world import ReservationWorld
from tests.support.sampling import share

pytestmark = pytest.mark.slow

NAMES = tuple(f"r{number}" for number in range(6))
NODES = {"a": 2, "b": 2, "c": 4}
SEEDS = share(45)
STEPS = 30
LONGEST_SECONDS = 300
"""Every reservation with an end time has expired by then."""


class RandomOperations:
    """Random operations on a world."""

    def __init__(self, world: ReservationWorld, draw: Random) -> None:
        self.world = world
        self.draw = draw
        self.jobs = 0

    def step(self) -> None:
        often = (self.reserve, self.reserve, self.reserve, self.begin, self.begin)
        self.draw.choice((*often, self.delete, self.stop, self.wait))()

    def reserve(self) -> None:
        draw, now = self.draw, self.world.clock.time
        role: dict[str, Any] = draw.choice(({"preemptible": True}, {"preemptible": True}, {"preempts": True}, {}))
        more: dict[str, Any] = draw.choice(({}, {}, {}, {"gang": {"size": 2}}, {"wholeNode": True}))
        if draw.random() < 0.3:
            more = {**more, "start": rfc3339(now + draw.choice((20, 100))), "durationSeconds": draw.choice((30, 200))}
        elif draw.random() < 0.3:
            more = {**more, "durationSeconds": 150}
        self.world.reserve(draw.choice(NAMES), 0 if more.get("wholeNode") else draw.choice((1, 2, 4)), **role, **more)

    def delete(self) -> None:
        name = self.draw.choice(NAMES)
        if self.world.find(name) is not None:
            self.world.delete(name)

    def begin(self) -> None:
        """Start a job on one of an active reservation's devices, if the device is free."""
        name = self.draw.choice(NAMES)
        reservation = self.world.find(name)
        if reservation is not None and reservation.status.phase == "active" and (devices := self.world.places(name)):
            self.jobs += 1
            self.world.job(f"j{self.jobs}", name, self.draw.choice(devices))

    def stop(self) -> None:
        leaving = self.world.stopping_jobs()
        if leaving:
            self.world.stop(self.draw.choice(leaving))

    def wait(self) -> None:
        self.world.settle(self.draw.choice((1, 31, 90)))


class PreemptionWatcher:
    """Watches commits for reservations whose bookings were released by another reservation's reconcile."""

    def __init__(self, world: ReservationWorld) -> None:
        self._world = world
        self._uids: set[str] = set()
        world.store.subscribe(self._follow)

    def _follow(self, notifications: Sequence[object]) -> None:
        own = {note.resource.uid for note in notifications if isinstance(note, ResourceWritten | ResourceDeleted)}
        released = (note.allocation for note in notifications if isinstance(note, Released))
        self._uids |= {allocation.uid for allocation in released if allocation.owner.kind == "reservation"} - own

    def check(self) -> None:
        with self._world.store.read() as tx:
            victims = [resources.by_uid(tx, uid) for uid in self._uids]
        assert all(victim is not None and victim.spec.preemptible for victim in victims)
        self._uids.clear()


def overbooked(world: ReservationWorld, now: float | None = None) -> list[str]:
    """Return the devices that are double-booked now or later. With `now`, jobs hold their devices until they stop."""
    holds: dict[str, list[Hold]] = {}
    for allocation in world.allocations():
        for device, units in allocation.devices:
            holds.setdefault(device, []).append(allocation.hold(units, now))
    return [device for device, held in holds.items() if peak(held, world.clock.time, None) > WHOLE]


def statuses(world: ReservationWorld) -> list[tuple[str, object]]:
    return [(name, reservation and reservation.status) for name in NAMES for reservation in [world.find(name)]]


@pytest.mark.parametrize("seed", range(SEEDS))
def test_only_preemptible_reservations_are_preempted_and_all_converge(tmp_path: Path, seed: int) -> None:
    draw = Random(seed)
    world = ReservationWorld(tmp_path, Scheduling(placer=draw.choice(("inline", "pool-lease"))), **NODES)
    operations, victims = RandomOperations(world, draw), PreemptionWatcher(world)
    for _ in range(STEPS):
        operations.step()
        victims.check()
        for _ in range(draw.choice((0, 1, 3, 300))):
            if not world.run_one():
                break
            victims.check()
            assert overbooked(world) == []
    world.settle(LONGEST_SECONDS)
    for _ in range(3):
        world.stop(*world.stopping_jobs())
        world.settle(31)
    settled = statuses(world)
    world.settle(1)
    with world.store.read() as tx:
        assert [finding for finding in capacity_audit.audit(tx) if finding.kind in ("ledger", "over")] == []
    assert [pair for pair in zip(settled, statuses(world), strict=True) if pair[0] != pair[1]] == []
    assert overbooked(world, world.clock.time) == []
    assert [name for name, status in settled if status is not None and status.victims] == []
    world.close()
