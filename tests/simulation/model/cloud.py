"""An in-memory cloud with client tokens, zonal capacity, stale listings, lost responses and delayed calls."""

from __future__ import annotations

import itertools
import math
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from threading import RLock
from typing import Any, Literal

from rmctl.controllers.cloud.provider_requests import CloudInstance, MachineRequest, RejectionCode
from rmctl.controllers.providers.machines.cloud import (
    EFFECT_TAG,
    NODE_TAG,
    TIER_TAG,
    CallFailed,
    Cloud,
    FailureKind,
    has_tags,
)
from rmctl.store.environment import Environment
from tests.simulation.model.hardware import SUBNET_ZONES, zones_of

Action = Literal["launch", "terminate", "list", "describe"]
LATE_FAILURE_SECONDS = 2.0


@dataclass(frozen=True)
class Fault:
    """The error that a call returns, and whether the call still takes effect: never, immediately, or later."""

    meaning: FailureKind = "UNKNOWN"
    happens: Literal["no", "now", "late"] = "no"
    late_seconds: float = 60.0


@dataclass(frozen=True)
class Odds:
    """Probabilities of random call failures, from 0 to 1, and latency bounds in seconds."""

    lost: float = 0.0
    """Calls whose response is lost. They are equally likely to take effect never, immediately, or late."""
    throttled: float = 0.0
    stillborn: float = 0.0
    """Instances that never boot."""
    omitted: float = 0.0
    """Instances that one listing of a provider file omits."""
    call_seconds: float = 0.0
    late_seconds: float = 60.0
    lag_seconds: float = 0.0
    boot_seconds: float = 0.0
    least_boot_seconds: float = 0.0
    shutdown_seconds: float = 0.0
    """How long an instance keeps running after its termination was accepted."""
    settle_seconds: float = 40.0
    """Upper bound on the time until a call has taken effect and is visible in listings."""


@dataclass
class SimInstance:
    """A cloud instance. All timestamps except `launched_at` use the monotonic clock."""

    id: str
    region: str
    request: MachineRequest
    tags: Mapping[str, str]
    launched_at: float
    listed_from: float
    runs_from: float
    boots: bool = True
    protected: bool = False
    stopped: bool = False
    """Whether it was stopped in the provider's console. Only the OCI site and provider files report this."""
    ended: bool = False
    """Whether it is shutting down or terminated."""
    off_at: float = 0.0
    """When the shutdown finishes."""
    reason: RejectionCode | None = None
    zone: str = ""
    fails_at: float = math.inf
    """When an accepted launch fails asynchronously with insufficient capacity."""


LaunchCall = tuple[str, MachineRequest, Mapping[str, str]]
"""A launch's client token, request and tags."""


class CloudWorld:
    """Cloud state that survives server restarts. Records every instance ever launched, in launch order."""

    def __init__(
        self,
        environment: Environment,
        odds: Odds = Odds(),
        *,
        create: Callable[[LaunchCall], str] | None = None,
        destroy: Callable[[str], None] = lambda _machine: None,
        on_launch_call: Callable[[MachineRequest], None] = lambda _request: None,
    ) -> None:
        """`create` and `destroy` are hooks for mirroring instances elsewhere. `create` returns the instance ID."""
        self.odds = odds
        self.instances: dict[str, SimInstance] = {}
        self.calls: Counter[str] = Counter()
        self.faults: defaultdict[str, deque[Fault]] = defaultdict(deque)
        """Faults to inject into the next calls, by action."""
        self.refusals = 0
        """How many launches it has refused for their zone or type."""
        self.mismatches = 0
        """Number of launches that reused a client token with a different request."""
        self.full: set[str] = set()
        """Zones without capacity."""
        self.sold_out_tiers: set[str] = set()
        self.reservation_sizes: dict[str, int] = {}
        """How many instances each capacity reservation holds. Any other reservation is unlimited."""
        self.dead_zones: set[str] = set()
        """Zones that accept a launch, but whose instances never reach the server."""
        self.failing: set[str] = set()
        """Zones that accept a launch and then terminate the instance before it boots."""
        self.refused_types: dict[tuple[str, str], RejectionCode] = {}
        """By region and instance type."""
        self.broken_images: set[str] = set()
        self.outages: dict[str, FailureKind] = {}
        """The error that every call in a region returns, without taking effect."""
        self.failed_lookups: Counter[str] = Counter()
        """The number of failed catalog calls in each region."""
        self.termination_refusal: FailureKind | None = None
        self.terminates_unlisted = False
        self.environment = environment
        self._on_launch_call = on_launch_call
        self._tokens: dict[tuple[str, str, str], tuple[object, str]] = {}
        self._late: list[tuple[float, LaunchCall | str]] = []
        numbers = itertools.count(1)
        self._create = create or (lambda _order: f"i-{next(numbers):017x}")
        self._destroy = destroy
        self._lock = RLock()

    @property
    def live_instances(self) -> list[SimInstance]:
        self._catch_up()
        return [instance for instance in self.instances.values() if not instance.ended]

    def booted(self) -> list[SimInstance]:
        """Return the instances that have run their user data."""
        return [
            instance
            for instance in self.live_instances
            if instance.boots and instance.runs_from <= self.environment.monotonic()
        ]

    def launch(self, order: LaunchCall) -> SimInstance:
        self._on_launch_call(order[1])
        return self._call("launch", order)

    def terminate(self, machine: str) -> None:
        self._call("terminate", machine)

    def listed(self, region: str) -> list[SimInstance]:
        with self._lock:
            self._catch_up()
            fault = self._next_fault("list", region)
            if fault is not None:
                raise CallFailed(fault.meaning, f"simulated: {fault.meaning}")
            now = self.environment.monotonic()
            return [
                instance
                for instance in self.instances.values()
                if instance.region == region and instance.listed_from <= now
            ]

    def describe(self, region: str) -> None:
        """Simulate a catalog call, which may fail. The caller supplies the result."""
        with self._lock:
            fault = self._next_fault("describe", region)
        if fault is not None:
            self.failed_lookups[region] += 1
            raise CallFailed(fault.meaning, f"simulated: {fault.meaning}")

    def end(self, machine: str, reason: RejectionCode | None = None, *, shutdown_seconds: float = 0.0) -> None:
        """Terminate an instance from the provider's side, as in a crash or a reclaim."""
        self.instances[machine].ended = True
        self.instances[machine].reason = reason
        self.instances[machine].off_at = self.environment.monotonic() + shutdown_seconds

    def is_off(self, instance: SimInstance) -> bool:
        return instance.ended and instance.off_at <= self.environment.monotonic()

    def _call(self, action: Action, target: LaunchCall | str) -> SimInstance:
        self._wait()
        with self._lock:
            self._catch_up()
            fault = self._next_fault(action, self._region_of(target))
            if fault is not None and fault.happens == "late":
                self._late.append((self.environment.monotonic() + fault.late_seconds, target))
            if fault is not None and fault.happens != "now":
                raise CallFailed(fault.meaning, f"simulated: {fault.meaning}")
            instance = self._execute(target)
        self._wait()
        if fault is not None:
            raise CallFailed(fault.meaning, f"simulated: {fault.meaning}")
        return instance

    def _region_of(self, target: LaunchCall | str) -> str:
        if isinstance(target, str):
            return self.instances[target].region if target in self.instances else ""
        return target[1].region

    def _execute(self, target: LaunchCall | str) -> SimInstance:
        return self._terminate_instance(target) if isinstance(target, str) else self._launch_instance(*target)

    def _launch_instance(self, token: str, request: MachineRequest, tags: Mapping[str, str]) -> SimInstance:
        token_key = (request.region, request.subnet or request.zone or "", token)
        parameters = (request, dict(tags))
        if token_key in self._tokens:
            first, machine = self._tokens[token_key]
            if first != parameters:
                self.mismatches += 1
                raise CallFailed("MISMATCH", "simulated: the token was used for another request")
            if self.instances[machine].ended:
                raise CallFailed("TERMINATED", "simulated: the machine of this token has ended")
            return self.instances[machine]
        zone = self._zone_for(request)
        refusal = self.refused_types.get((request.region, request.instance_type))
        is_full = zone in self.full or tags.get(TIER_TAG) in self.sold_out_tiers or self._is_reservation_full(request)
        self.refusals += is_full or refusal is not None
        if is_full:
            raise CallFailed("NO_CAPACITY", "simulated: no capacity")
        if refusal is not None:
            raise CallFailed(refusal, f"simulated: {refusal} for {request.instance_type}")
        now, fails = self.environment.monotonic(), zone in self.failing
        is_broken = request.image in self.broken_images or zone in self.dead_zones
        machine = self._create((token, request, tags))
        self._tokens[token_key] = (parameters, machine)
        boot_spread = max(self.odds.boot_seconds - self.odds.least_boot_seconds, 0.0)
        self.instances[machine] = SimInstance(
            machine,
            request.region,
            request,
            dict(tags),
            launched_at=self.environment.now(),
            listed_from=now + self._up_to(self.odds.lag_seconds),
            runs_from=now + self.odds.least_boot_seconds + self._up_to(boot_spread),
            boots=not (self.chance(self.odds.stillborn) or is_broken or fails),
            zone=zone,
            fails_at=now + LATE_FAILURE_SECONDS if fails else math.inf,
        )
        return self.instances[machine]

    def _is_reservation_full(self, request: MachineRequest) -> bool:
        size = self.reservation_sizes.get(request.capacity_reservation or "")
        if size is None:
            return False
        running = (instance.request for instance in self.instances.values() if not self.is_off(instance))
        return sum(other.capacity_reservation == request.capacity_reservation for other in running) >= size

    def _zone_for(self, request: MachineRequest) -> str:
        """Return the subnet's zone, or else the requested zone, or else any zone with capacity."""
        zones = zones_of(request.region)
        chosen = next((zone for zone in zones if zone not in self.full), zones[0])
        return SUBNET_ZONES.get(request.subnet or "") or request.zone or chosen

    def _terminate_instance(self, machine: str) -> SimInstance:
        instance = self.instances.get(machine)
        if instance is None or (instance.listed_from > self.environment.monotonic() and not self.terminates_unlisted):
            raise CallFailed("NOT_FOUND", f"simulated: no machine {machine}")
        if instance.protected:
            raise CallFailed("PROTECTED", f"simulated: {machine} is protected")
        if self.termination_refusal is not None and not instance.ended:
            raise CallFailed(self.termination_refusal, f"simulated: the termination of {machine} is refused")
        if not instance.ended:
            instance.off_at = self.environment.monotonic() + self.odds.shutdown_seconds
        self._destroy(machine)
        instance.ended = True
        return instance

    def _catch_up(self) -> None:
        """Apply the delayed calls and asynchronous failures that are due."""
        with self._lock:
            for instance in self.instances.values():
                if not instance.ended and instance.fails_at <= self.environment.monotonic():
                    self.end(instance.id, "NO_CAPACITY")
            due = [call for call in self._late if call[0] <= self.environment.monotonic()]
            self._late = [call for call in self._late if call not in due]
            for _, target in due:
                try:
                    self._execute(target)
                except CallFailed:
                    continue  # the caller is no longer waiting

    def _next_fault(self, action: Action, region: str) -> Fault | None:
        self.calls[action] += 1
        if region in self.outages:
            return Fault(self.outages[region])
        if self.faults[action]:
            return self.faults[action].popleft()
        if self.chance(self.odds.throttled):
            return Fault("THROTTLED")
        if self.chance(self.odds.lost):
            happens: Any = self.environment.random().choice(("no", "now", "late"))
            return Fault("UNKNOWN", happens, self._up_to(self.odds.late_seconds))
        return None

    def chance(self, probability: float) -> bool:
        return probability > 0 and self.environment.random().random() < probability

    def _up_to(self, seconds: float) -> float:
        return seconds * self.environment.random().random() if seconds else 0.0

    def _wait(self) -> None:
        if self.odds.call_seconds:
            self.environment.signal().wait(self._up_to(self.odds.call_seconds) / 2)


class SimulatedCloud(Cloud):
    """One server's client for the simulated cloud."""

    def __init__(self, world: CloudWorld, *, provider: str = "aws", region: str = "") -> None:
        self.provider = provider
        self.region = region
        self._world = world

    def launch(self, token: str, request: MachineRequest, tags: Mapping[str, str]) -> CloudInstance:
        return self._machine(self._world.launch((token, request, tags)))

    def terminate(self, region: str, machine: str, *, force: bool = False) -> None:
        self._world.terminate(machine)

    def find(self, region: str, machine: str) -> CloudInstance | None:
        return next(
            (self._machine(instance) for instance in self._world.listed(region) if instance.id == machine), None
        )

    def list_all(self, region: str, tags: Mapping[str, str]) -> tuple[CloudInstance, ...]:
        return tuple(
            self._machine(instance) for instance in self._world.listed(region) if has_tags(instance.tags, tags)
        )

    def _machine(self, instance: SimInstance) -> CloudInstance:
        running = instance.runs_from <= self._world.environment.monotonic()
        ended: Any = "ended" if self._world.is_off(instance) else "ending"
        return CloudInstance(
            provider_id=f"{instance.region}/{instance.id}",
            node=instance.tags[NODE_TAG],
            effect=instance.tags[EFFECT_TAG],
            state=ended if instance.ended else "running" if running else "starting",
            launched_at=instance.launched_at,
            reason=instance.reason,
            tags=instance.tags,
            instance_type=instance.request.instance_type,
            zone=instance.zone,
        )
