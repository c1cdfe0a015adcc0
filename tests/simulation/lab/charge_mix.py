"""The `charges` workload: that of `lab`, on nodes of two sizes, with GPU shares, exclusive jobs and usage history."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from rmctl.controllers.fleet import metering
from rmctl.resources.canonical_json import Document
from rmctl.resources.devices import Device
from rmctl.resources.records.allocation import Allocation
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import Released, Reserved
from tests.simulation.lab.lab_api import OWNERS
from tests.simulation.lab.lab_mix import LabMix
from tests.simulation.laws import Laws
from tests.simulation.promises import LimitPassed

if TYPE_CHECKING:
    from tests.simulation.world import World

GPUS = {"node-a": 4, "node-b": 2, "node-c": 2}
TRAIT = "gpu_charges"


def devices_of(node: str) -> tuple[Device, ...]:
    return tuple(Device(f"{node}-{index}", "gpu") for index in range(GPUS.get(node, 0)))


class ChargeMix(LabMix):
    """Without `TRAIT`, which the profile `charges` always has, this is the plain `lab` workload."""

    def draw_traits(self) -> None:
        super().draw_traits()
        if self.world.profile.charges:
            self.limit_gpus()

    def limit_gpus(self) -> None:
        self.traits |= {TRAIT, "second_owner_node", "lab_queue"}
        queue = self.pool.setdefault("queue", {"backfill": True})
        queue["projects"] = {"*": {"limits": {"gpu": self.pick(1, 2, 2, 4)}}}
        queue |= self.pick({}, {"fairShare": True, "halfLifeHours": 1})

    def await_startup(self) -> None:
        for seconds in (5.0, 12.0, 25.0) if TRAIT in self.traits else ():
            self.later(lambda: self.world.client.write(_record_usage), seconds)
        super().await_startup()

    def entry(self, name: str = "run", **fields: Any) -> Document:
        entry = super().entry(name, **fields)
        if TRAIT not in self.traits or "requirements" in fields:
            return entry
        shares = self.pick((), (1,), (1, 1), (300,), (510,), (1000,))
        entry["requirements"]["requiredCapacity"] = self.pick(0.5, 0.5, 1)
        entry["requirements"]["devices"] = [{"class": "gpu", "units": units} for units in shares]
        return entry | self.pick({}, {}, {}, {"exclusive": True})


def _record_usage(tx: Tx) -> None:
    for write in list(metering.record_usage(tx)):
        write(tx)


class ChargeLaws(Laws):
    """No start takes the GPUs that a member keeps from others beyond the limit, and the history adds up to them."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._held: dict[str, Allocation] = {}
        self._exempt: set[str] = set()
        self._gpu_seconds = Counter[str]()
        self._counted_until = world.scheduler.now

    def committed(self, notes: Sequence[object]) -> None:
        if TRAIT not in self.world.mix.traits:
            return
        self._count_seconds()
        queue, jobs = self.world.mix.pool["queue"], self.world.watcher.jobs
        before = {project: self._kept(project, self._exempt) for project in OWNERS}
        for note in notes:
            if isinstance(note, Reserved):
                self._held[note.allocation.id] = note.allocation
            elif isinstance(note, Released):
                self._held.pop(note.allocation.id, None)
        for held in self._held.values() if queue.get("backfill") else ():
            if (job := jobs.get(held.uid)) is not None and job.spec.preemptible and job.spec.priority <= -100:
                self._exempt.add(held.id)
        moving = {held.id for held in self._held.values() if held.uid in jobs and jobs[held.uid].status.migration}
        limit = queue["projects"]["*"]["limits"]["gpu"]
        for project in OWNERS:
            kept = self._kept(project, self._exempt | moving)
            self.world.counts["members at their GPU limit"] += before[project] < kept == limit
            if kept > max(limit, before[project]):
                self.world.fail(LimitPassed(f"{project} keeps {kept} GPUs from others, although its limit is {limit}"))

    def leftovers(self, tx: Tx) -> Iterator[str]:
        if TRAIT not in self.world.mix.traits:
            return
        self._count_seconds()
        rows = metering.list_usage(tx, 0)
        for project in OWNERS:
            recorded, kept = sum(row.gpu_seconds for row in rows if row.project == project), self._gpu_seconds[project]
            if abs(recorded - kept) > 1 + kept / 100:
                yield f"{project} has kept {kept:.1f} GPU seconds from others, but its history has {recorded:.1f}"

    def _count_seconds(self) -> None:
        now = self.world.scheduler.now
        for project in OWNERS:
            self._gpu_seconds[project] += self._kept(project) * (now - self._counted_until)
        self._counted_until = now

    def _kept(self, project: str, ignored: Iterable[str] = ()) -> int:
        devices: set[str] = set()
        for held in self._held.values():
            if held.owner.project == project and held.id not in ignored:
                devices.update(booking.device for booking in held.devices)
                devices.update(device.id for device in devices_of(held.node) if held.exclusive)
        return len(devices)
