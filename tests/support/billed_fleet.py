"""A fleet on the virtual clock whose jobs and tasks end by themselves, and which adds up its cloud bill."""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from rmctl.resources.canonical_json import Document
from rmctl.resources.devices import Device
from rmctl.resources.durations import HOUR
from tests.simulation.model.provider import PROVIDER
from tests.support.array_fleet import ArrayFleet, FakeSlot, SlotAgent
from tests.support.builders import a_bundle, a_job_entry
from tests.support.elastic_fleet import FIXED, ElasticFleet, a_tier
from tests.support.improving import PATIENT, POOL, sweep

BOOT_SECONDS = 120
SWEEP_SECONDS = 300
GOLDEN_RATIO = 0.618034


def a_type(name: str, vcpu: int, price: float | None, gpus: int = 0, model: str = "A100") -> Document:
    fields: Document = {"instanceType": name, "totalCapacity": vcpu, "totalCores": vcpu, "memoryMiB": vcpu * 4000}
    if price is not None:
        fields["pricePerHour"] = price
    if gpus:
        fields["gpus"] = [{"model": model, "count": gpus}]
    return fields


M5, M5_2X = a_type("m5.large", 2, 0.096), a_type("m5.2xlarge", 8, 0.384)
P4D, G4 = a_type("p4d.24xlarge", 96, 32.77, 8), a_type("g4dn.2xlarge", 8, 0.752, 1, "T4")


def tier(name: str, *types: Document, **fields: Any) -> Document:
    return a_tier(name, kind=PROVIDER, candidateInstanceTypes=list(types), **fields)


def gpus(number: int, model: str = "A100") -> tuple[Device, ...]:
    return tuple(Device(f"GPU-{index}", "gpu", {"gpuModel": model}) for index in range(number))


@dataclass
class Rental:
    tier: str
    instance_type: str
    start: float
    end: float | None = None


class BilledFleet(ArrayFleet):
    """Each bundle has one entry, `main`. Times are seconds since the fleet was created."""

    def __init__(self, directory: Path, *tiers: Document, **pool: Any) -> None:
        self.exit_code = lambda _task: None
        self.started, self.batches = [], []
        ElasticFleet.__init__(self, directory, None, PROVIDER)
        self.boot_seconds = BOOT_SECONDS
        self.submitted: dict[str, float] = {}
        self.first_start: dict[str, float] = {}
        self.finished: dict[str, float] = {}
        self.start_counts = Counter[str]()
        self.rentals: dict[str, Rental] = {}
        self._zero = self.clock.time
        self._improves = "disruption" in pool
        self._swept_at = 0.0
        self._durations: dict[str, float | None] = {}
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._order = count()
        self._seen: set[object] = set()
        self._prices: dict[tuple[str, str], float] = {}
        self.set_tiers(*tiers, disconnect=PATIENT, **pool)

    def set_tiers(self, *tiers: Document, **pool: Any) -> None:
        types = [(each["name"], shape) for each in tiers for shape in each.get("candidateInstanceTypes", ())]
        self._prices |= {(name, shape["instanceType"]): shape.get("pricePerHour", 0.0) for name, shape in types}
        boards = ((shape["instanceType"], shape["gpus"][0]) for _, shape in types if "gpus" in shape)
        self.devices = {**self.devices, **{name: gpus(board["count"], board["model"]) for name, board in boards}}
        self.apply(POOL, {"tiers": list(tiers) or [FIXED], **pool})

    @property
    def now(self) -> float:
        return self.clock.time - self._zero

    def at(self, seconds: float, work: Callable[..., object], /, *args: Any, **keywords: Any) -> None:
        heapq.heappush(self._events, (seconds, next(self._order), partial(work, *args, **keywords)))

    def add(self, name: str, vcpu: float, gpu: int = 0, seconds: float | None = None, **entry: Any) -> None:
        """Without `seconds`, add a service. An array's tasks take that long on average."""
        needs = {"requiredCapacity": vcpu, **entry.pop("requirements", {})}
        if gpu:
            needs["devices"] = [{"class": "gpu", "count": gpu}]
        if seconds and "tasks" not in entry:
            entry["runToCompletion"] = True
        self._durations[name], self.submitted[name] = seconds, self.now
        bundle = entry.pop("bundle", {})
        self.apply(f"bundle/{name}", a_bundle(a_job_entry("main", requirements=needs, **entry), **bundle))

    def crash(self, job: str) -> None:
        """Make the job exit with an error if it is running, and play its backoff second by second."""
        stored = self.get(job)
        if stored is not None and stored.status.phase == "running":
            self.exit(job, 1)
            self.advance(6)

    def node_of(self, name: str) -> str | None:
        node: str | None = self.get(f"job/{name}/primary/main").status.node
        return node

    def machine_of(self, name: str) -> str | None:
        """Return the job's instance type, or else its node's name."""
        node = self.node_of(name)
        return node and (self.get(f"node/{node}").spec.instance_type or node)

    def live_types(self) -> list[str]:
        return sorted(each.request.instance_type for each in self.cloud.live_instances)

    def wait_of(self, name: str) -> float:
        return self.first_start.get(name, self.now) - self.submitted[name]

    def hours(self, period_seconds: float = 0.0) -> Counter[tuple[str, str]]:
        """Return the billed hours by tier and instance type."""
        hours: Any = Counter()
        for rental in self.rentals.values():
            seconds = (self.now if rental.end is None else rental.end) - rental.start
            billed = math.ceil(seconds / period_seconds) * period_seconds if period_seconds else seconds
            hours[rental.tier, rental.instance_type] += billed / HOUR
        return Counter(hours)

    def bill(self) -> float:
        return sum(self._prices[key] * hours for key, hours in self.hours().items())

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        self._observe()
        while self.now < end - 1e-6:
            until = min(end, self.now + self._stride(), self._events[0][0] if self._events else end)
            step = max(until - self.now, 0.001)
            self.advance(step, step=step)
            while self._events and self._events[0][0] <= self.now + 1e-6:
                heapq.heappop(self._events)[2]()
                self._settle()
            if self._improves and self.now - self._swept_at >= SWEEP_SECONDS:
                self._swept_at = self.now
                sweep(self)
                self._settle()
            self._observe()

    def _stride(self) -> float:
        """Return how far the clock may jump without missing a boot, a move or an idle timeout by much."""
        state = self.get(POOL).status.improvement if self._improves else None
        if (state and state.current) or any(each.id not in self._booted for each in self.cloud.live_instances):
            return 30
        instances = (node for node in self.manager.fleet.view.pool("local") if node.cloud != "local-servers")
        return SWEEP_SECONDS if self._improves or any(not node.in_use for node in instances) else HOUR

    def _observe(self) -> None:
        live = {each.id: each for each in self.cloud.live_instances}
        for key, each in live.items():
            rental = Rental(each.request.tier, each.request.instance_type, each.launched_at - self._zero)
            self.rentals.setdefault(key, rental)
        for key, rental in self.rentals.items():
            if rental.end is None and key not in live:
                rental.end = self.now
        for agent in self.agents.values():
            assert isinstance(agent, SlotAgent)
            self._observe_starts(agent)

    def _observe_starts(self, agent: SlotAgent) -> None:
        for key, instance in agent.instances.items():
            if key in self._seen or not instance.alive or instance.state == "prepared":
                continue
            self._seen.add(key)
            name = _bundle_of(instance.job)
            self.first_start.setdefault(name, self.now)
            self.start_counts[name] += 1
            if (seconds := self._durations.get(name)) and key not in agent.slots:
                self.at(self.now + seconds, self._end, agent, key, name)
        for key, slot in agent.slots.items():
            if slot.remaining and (key, index := slot.remaining[0].index) not in self._seen:
                self._seen.add((key, index))
                name = _bundle_of(agent.instances[key].job)
                seconds = (self._durations[name] or 0.0) * (0.5 + index * GOLDEN_RATIO % 1)
                self.at(self.now + seconds, self._end_task, agent, slot, name)

    def _end(self, agent: SlotAgent, key: str, name: str) -> None:
        if agent.name in self.agents and agent.instances[key].alive:
            agent.report(key, state="exited", code=0, cause="exited", ran_seconds=self._durations[name])
            self.finished[name] = self.now

    def _end_task(self, agent: SlotAgent, slot: FakeSlot, name: str) -> None:
        if slot.progress.instance in agent.slots:
            agent.run(slot, 0, ran_seconds=self._durations[name])
            self.finished[name] = self.now


def _bundle_of(job: str) -> str:
    return job.rpartition("/")[2].partition(".")[0]


@contextmanager
def a_billed_fleet(*tiers: Document, **pool: Any) -> Iterator[BilledFleet]:
    with TemporaryDirectory() as directory:
        fleet = BilledFleet(Path(directory), *tiers, **pool)
        try:
            yield fleet
        finally:
            fleet.store.close()
