"""A cloud in memory: tokens, capacity by zone, lists that lag, lost answers, and calls that take effect late."""

from __future__ import annotations

import itertools
import math
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from threading import RLock
from typing import Any, Literal

from rmctl.controllers.machine_requests import Machine, MachineRequest, Refusal
from rmctl.controllers.providers.machines.cloud import EFFECT_TAG, NODE_TAG, CallFailed, Cloud, Meaning, has_tags
from rmctl.store.environment import Environment
from tests.simulation.hardware import SUBNET_ZONES, zones_of

Action = Literal["launch", "terminate", "list", "describe"]
LATE_FAILURE_SECONDS = 2.0


@dataclass(frozen=True)
class Fault:
    """The answer of one call, and whether the call takes effect all the same: never, at once, or later."""

    meaning: Meaning = "UNKNOWN"
    happens: Literal["no", "now", "late"] = "no"
    late_seconds: float = 60.0


@dataclass(frozen=True)
class Odds:
    """How often calls go wrong by themselves, as shares from 0 to 1, and how long things take at most, in seconds."""

    lost: float = 0.0
    """Calls whose answer is lost. A third each takes no effect, takes effect at once, or takes effect late."""
    throttled: float = 0.0
    stillborn: float = 0.0
    """Machines that never boot."""
    call_seconds: float = 0.0
    late_seconds: float = 60.0
    lag_seconds: float = 0.0
    boot_seconds: float = 0.0
    least_boot_seconds: float = 0.0
    settle_seconds: float = 40.0
    """Every call has taken effect, and is seen in lists, within less than this time."""


@dataclass
class Made:
    """A machine. Instants are those of the monotonic clock, but for `launched_at`."""

    id: str
    region: str
    request: MachineRequest
    tags: Mapping[str, str]
    launched_at: float
    listed_from: float
    runs_from: float
    boots: bool = True
    protected: bool = False
    ended: bool = False
    reason: Refusal | None = None
    zone: str = ""
    fails_at: float = math.inf
    """When the provider finds that it has no capacity for a launch that it has accepted."""


Order = tuple[str, MachineRequest, Mapping[str, str]]
"""Token, request and tags of a launch."""


class CloudWorld:
    """Outlives the servers that use it. `made` has every machine that was ever launched, in order."""

    def __init__(
        self,
        environment: Environment,
        odds: Odds = Odds(),
        *,
        create: Callable[[Order], str] | None = None,
        destroy: Callable[[str], None] = lambda _machine: None,
        on_launch_call: Callable[[MachineRequest], None] = lambda _request: None,
    ) -> None:
        """`create` and `destroy` do it somewhere else too; the first returns the id of the machine."""
        self.odds = odds
        self.made: dict[str, Made] = {}
        self.calls: Counter[str] = Counter()
        self.faults: defaultdict[str, deque[Fault]] = defaultdict(deque)
        """Of the next calls, by action."""
        self.mismatches = 0
        """Launches with the token of another request."""
        self.full: set[str] = set()
        """Zones without capacity."""
        self.failing: set[str] = set()
        """Zones that accept a launch, and end the machine before it boots."""
        self.refused_types: dict[tuple[str, str], Refusal] = {}
        """By region and instance type."""
        self.broken_images: set[str] = set()
        self.outages: dict[str, Meaning] = {}
        """By region: how every call fails, without taking effect."""
        self.undescribed: set[str] = set()
        """Regions in which a catalog call has failed."""
        self.termination_refusal: Meaning | None = None
        self.environment = environment
        self._on_launch_call = on_launch_call
        self._tokens: dict[tuple[str, str, str], tuple[object, str]] = {}
        self._late: list[tuple[float, Order | str]] = []
        numbers = itertools.count(1)
        self._create = create or (lambda _order: f"i-{next(numbers):017x}")
        self._destroy = destroy
        self._lock = RLock()

    @property
    def standing(self) -> list[Made]:
        self._catch_up()
        return [one for one in self.made.values() if not one.ended]

    def booted(self) -> list[Made]:
        """The machines that have run their user data."""
        return [one for one in self.standing if one.boots and one.runs_from <= self.environment.monotonic()]

    def launch(self, order: Order) -> Made:
        self._on_launch_call(order[1])
        return self._call("launch", order)

    def terminate(self, machine: str) -> None:
        self._call("terminate", machine)

    def listed(self, region: str) -> list[Made]:
        with self._lock:
            self._catch_up()
            fault = self._next_fault("list", region)
            if fault is not None:
                raise CallFailed(fault.meaning, f"simulated: {fault.meaning}")
            now = self.environment.monotonic()
            return [one for one in self.made.values() if one.region == region and one.listed_from <= now]

    def describe(self, region: str) -> None:
        """A call that reads the catalog. It has no result here, and may fail."""
        with self._lock:
            fault = self._next_fault("describe", region)
        if fault is not None:
            self.undescribed.add(region)
            raise CallFailed(fault.meaning, f"simulated: {fault.meaning}")

    def end(self, machine: str, reason: Refusal | None = None) -> None:
        """The machine ends by itself, or is reclaimed."""
        self.made[machine].ended = True
        self.made[machine].reason = reason

    def _call(self, action: Action, what: Order | str) -> Made:
        self._wait()
        with self._lock:
            self._catch_up()
            fault = self._next_fault(action, self._region_of(what))
            if fault is not None and fault.happens == "late":
                self._late.append((self.environment.monotonic() + fault.late_seconds, what))
            if fault is not None and fault.happens != "now":
                raise CallFailed(fault.meaning, f"simulated: {fault.meaning}")
            done = self._carry_out(what)
        self._wait()
        if fault is not None:
            raise CallFailed(fault.meaning, f"simulated: {fault.meaning}")
        return done

    def _region_of(self, what: Order | str) -> str:
        if isinstance(what, str):
            return self.made[what].region if what in self.made else ""
        return what[1].region

    def _carry_out(self, what: Order | str) -> Made:
        return self._end(what) if isinstance(what, str) else self._make(*what)

    def _make(self, token: str, request: MachineRequest, tags: Mapping[str, str]) -> Made:
        place = (request.region, request.subnet or request.zone or "", token)
        asked = (request, dict(tags))
        if place in self._tokens:
            first, machine = self._tokens[place]
            if first != asked:
                self.mismatches += 1
                raise CallFailed("MISMATCH", "simulated: the token was used for another request")
            if self.made[machine].ended:
                raise CallFailed("TERMINATED", "simulated: the machine of this token has ended")
            return self.made[machine]
        zone = self._zone_for(request)
        if zone in self.full:
            raise CallFailed("NO_CAPACITY", "simulated: no capacity")
        if (refusal := self.refused_types.get((request.region, request.instance_type))) is not None:
            raise CallFailed(refusal, f"simulated: {refusal} for {request.instance_type}")
        now, fails = self.environment.monotonic(), zone in self.failing
        machine = self._create((token, request, tags))
        self._tokens[place] = (asked, machine)
        self.made[machine] = Made(
            machine,
            request.region,
            request,
            dict(tags),
            launched_at=self.environment.now(),
            listed_from=now + self._up_to(self.odds.lag_seconds),
            runs_from=now + max(self.odds.least_boot_seconds, self._up_to(self.odds.boot_seconds)),
            boots=not (self._happens(self.odds.stillborn) or request.image in self.broken_images or fails),
            zone=zone,
            fails_at=now + LATE_FAILURE_SECONDS if fails else math.inf,
        )
        return self.made[machine]

    def _zone_for(self, request: MachineRequest) -> str:
        """The zone of the subnet, else the requested one, else one with capacity."""
        zones = zones_of(request.region)
        chosen = next((zone for zone in zones if zone not in self.full), zones[0])
        return SUBNET_ZONES.get(request.subnet or "") or request.zone or chosen

    def _end(self, machine: str) -> Made:
        made = self.made.get(machine)
        if made is None or made.listed_from > self.environment.monotonic():
            raise CallFailed("NOT_FOUND", f"simulated: no machine {machine}")
        if made.protected:
            raise CallFailed("PROTECTED", f"simulated: {machine} is protected")
        if self.termination_refusal is not None and not made.ended:
            raise CallFailed(self.termination_refusal, f"simulated: the termination of {machine} is refused")
        self._destroy(machine)
        made.ended = True
        return made

    def _catch_up(self) -> None:
        """Carry out the late calls and the late failures that are due."""
        with self._lock:
            for made in self.made.values():
                if not made.ended and made.fails_at <= self.environment.monotonic():
                    self.end(made.id, "NO_CAPACITY")
            due = [one for one in self._late if one[0] <= self.environment.monotonic()]
            self._late = [one for one in self._late if one not in due]
            for _, what in due:
                try:
                    self._carry_out(what)
                except CallFailed:
                    continue  # nobody waits for the answer

    def _next_fault(self, action: Action, region: str) -> Fault | None:
        self.calls[action] += 1
        if region in self.outages:
            return Fault(self.outages[region])
        if self.faults[action]:
            return self.faults[action].popleft()
        if self._happens(self.odds.throttled):
            return Fault("THROTTLED")
        if self._happens(self.odds.lost):
            happens: Any = self.environment.random().choice(("no", "now", "late"))
            return Fault("UNKNOWN", happens, self._up_to(self.odds.late_seconds))
        return None

    def _happens(self, share: float) -> bool:
        return share > 0 and self.environment.random().random() < share

    def _up_to(self, seconds: float) -> float:
        return seconds * self.environment.random().random() if seconds else 0.0

    def _wait(self) -> None:
        if self.odds.call_seconds:
            self.environment.signal().wait(self._up_to(self.odds.call_seconds) / 2)


class SimulatedCloud(Cloud):
    """The calls of one server to a simulated cloud."""

    def __init__(self, world: CloudWorld, *, provider: str = "aws", region: str = "") -> None:
        self.provider = provider
        self.region = region
        self._world = world

    def launch(self, token: str, request: MachineRequest, tags: Mapping[str, str]) -> Machine:
        return self._machine(self._world.launch((token, request, tags)))

    def terminate(self, region: str, machine: str) -> None:
        self._world.terminate(machine)

    def find(self, region: str, machine: str) -> Machine | None:
        return next((self._machine(one) for one in self._world.listed(region) if one.id == machine), None)

    def list_all(self, region: str, tags: Mapping[str, str]) -> tuple[Machine, ...]:
        return tuple(self._machine(one) for one in self._world.listed(region) if has_tags(one.tags, tags))

    def _machine(self, made: Made) -> Machine:
        runs = made.runs_from <= self._world.environment.monotonic()
        return Machine(
            provider_id=f"{made.region}/{made.id}",
            node=made.tags[NODE_TAG],
            effect=made.tags[EFFECT_TAG],
            state="ended" if made.ended else "running" if runs else "starting",
            launched_at=made.launched_at,
            reason=made.reason,
            tags=made.tags,
            instance_type=made.request.instance_type,
            zone=made.zone,
        )
