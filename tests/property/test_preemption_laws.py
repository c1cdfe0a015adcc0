"""Laws of preemption over random reservations, whose jobs stop when they like."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Any

import pytest

from rmctl.controllers.placement_settings import Scheduling
from rmctl.resources.devices import WHOLE
from rmctl.resources.instants import rfc3339
from rmctl.resources.intervals import Hold, peak
from rmctl.store import resources
from rmctl.store.capacity import capacity_audit
from rmctl.store.notifications import Released, ResourceDeleted, ResourceWritten
from tests.support.reservation_world import ReservationWorld
from tests.support.sampling import share

NAMES = tuple(f"r{number}" for number in range(6))
NODES = {"a": 2, "b": 2, "c": 4}
SEEDS = share(45)
STEPS = 30
LONGEST_SECONDS = 300
"""After this time no reservation that has an end is left."""


class Draws:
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
        """Run a job on a device of an active reservation, if that is free."""
        name = self.draw.choice(NAMES)
        found = self.world.find(name)
        if found is not None and found.status.phase == "active" and (devices := self.world.places(name)):
            self.jobs += 1
            self.world.job(f"j{self.jobs}", name, self.draw.choice(devices))

    def stop(self) -> None:
        leaving = self.world.leaving()
        if leaving:
            self.world.stop(self.draw.choice(leaving))

    def wait(self) -> None:
        self.world.settle(self.draw.choice((1, 31, 90)))


class Taken:
    """Follows commits: reservations whose bookings the pass of another one has released."""

    def __init__(self, world: ReservationWorld) -> None:
        self._world = world
        self._uids: set[str] = set()
        world.store.subscribe(self._follow)

    def _follow(self, notes: Sequence[object]) -> None:
        own = {note.resource.uid for note in notes if isinstance(note, ResourceWritten | ResourceDeleted)}
        released = (note.allocation for note in notes if isinstance(note, Released))
        self._uids |= {one.uid for one in released if one.owner.kind == "reservation"} - own

    def check(self) -> None:
        with self._world.store.read() as tx:
            found = [resources.by_uid(tx, uid) for uid in self._uids]
        assert all(one is not None and one.spec.preemptible for one in found)
        self._uids.clear()


def overbooked(world: ReservationWorld, now: float | None = None) -> list[str]:
    """Devices that are booked twice at an instant from now on. With `now`, jobs hold theirs until they have stopped."""
    holds: dict[str, list[Hold]] = {}
    for claim in world.claims():
        for card, units in claim.devices:
            holds.setdefault(card, []).append(claim.hold(units, now))
    return [card for card, held in holds.items() if peak(held, world.clock.time, None) > WHOLE]


def statuses(world: ReservationWorld) -> list[tuple[str, object]]:
    return [(name, found and found.status) for name in NAMES for found in [world.find(name)]]


@pytest.mark.parametrize("seed", range(SEEDS))
def test_only_preemptible_reservations_leave_and_all_come_to_rest(tmp_path: Path, seed: int) -> None:
    draw = Random(seed)
    world = ReservationWorld(tmp_path, Scheduling(placer=draw.choice(("inline", "pool-lease"))), **NODES)
    draws, taken = Draws(world, draw), Taken(world)
    for _ in range(STEPS):
        draws.step()
        taken.check()
        for _ in range(draw.choice((0, 1, 3, 300))):
            if not world.run_one():
                break
            taken.check()
            assert overbooked(world) == []
    world.settle(LONGEST_SECONDS)
    for _ in range(3):
        world.stop(*world.leaving())
        world.settle(31)
    rest = statuses(world)
    world.settle(1)
    with world.store.read() as tx:
        assert [one for one in capacity_audit.audit(tx) if one.kind in ("ledger", "over")] == []
    assert [pair for pair in zip(rest, statuses(world), strict=True) if pair[0] != pair[1]] == []
    assert overbooked(world, world.clock.time) == []
    assert [name for name, status in rest if status is not None and status.victims] == []
    world.close()
