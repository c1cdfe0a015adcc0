"""Pool: tiers of machines in order, the ranking of nodes, and the rules for tiers.

The rules ignore fields of the wrong type, which are reported field by field.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Annotated, Any, Literal

from pydantic import Field, model_validator

from rmctl.resources.cron import Cron, TimeZone
from rmctl.resources.model import BrokenRule, Count, Frozen, Instant, Int, Number, Text, merged_by
from rmctl.resources.resource import Resource, Spec, Status

LEAD_SECONDS = 300.0
"""How long a cloud machine takes to start, unless its tier says otherwise."""
FENCE_MARGIN_SECONDS = 20.0
"""A job with `onDisconnect: stop` is stopped this long before its node counts as lost."""
LEAST_FENCE_SECONDS = 1.0
BEATS_WITHIN = 3
"""How many heartbeats may be sent before a missing one has consequences."""
Percentage = Annotated[Number, Field(gt=0, le=1)]
NO_MACHINE = "machine.image is not set"
"""Why a tier that `lacks_machine` launches nothing."""
TAG_PREFIX = "rmctl:"
"""Of the tags by which machines are found again. Users cannot set them."""
LEAST_WEIGHT, MOST_WEIGHT = 0.001, 1_000_000
"""Of a criterion of a ranking: weights count in thousandths."""


class GpuShape(Frozen):
    model: Text
    count: Annotated[Int, Field(ge=1)]


class InstanceShape(Frozen):
    """One machine type that an elastic tier may launch; capacity in vCPU."""

    instance_type: Text
    total_capacity: Annotated[Number, Field(gt=0)]
    total_cores: Count
    capabilities: tuple[Text, ...] = ()
    memory_mib: Annotated[Count, Field(alias="memoryMiB")] = 0
    gpus: tuple[GpuShape, ...] = ()
    price_per_hour: Annotated[Number, Field(ge=0)] | None = None


class RootVolume(Frozen):
    size_gib: Annotated[Int, Field(ge=1, alias="sizeGiB")]
    type: Text = "gp3"
    iops: Count | None = None


class Machine(Frozen):
    """What a provider needs to launch one; never credentials or addresses."""

    image: Text
    subnets: tuple[Text, ...] = ()
    security_groups: tuple[Text, ...] = ()
    instance_profile: Text | None = None
    tags: dict[Text, Text] = Field(default_factory=dict)


class Tier(Frozen):
    """One homogeneous segment of capacity."""

    name: Annotated[Text, Field(min_length=1, max_length=63)]
    kind: Literal["aws", "oci", "local-servers"]
    scale_out: Literal["elastic", "fixed"]
    region: Text | None = None
    zones: tuple[Text, ...] = ()
    packing_strategy: Literal["binpack", "spread"] = "binpack"
    launch_mode: Literal["on-demand", "spot", "reserved"] = "on-demand"
    reliability: Literal["durable", "interruptible"] | None = None
    max_nodes: Count | None = None
    root_volume: RootVolume | None = None
    placement_lead_ms: Count | None = None
    provision_timeout_ms: Annotated[Int, Field(gt=0)] | None = None
    startup_grace_ms: Annotated[Int, Field(gt=0)] | None = None
    idle_seconds: Count = 600
    """A machine without jobs is given back after this long; 0 keeps it."""
    candidate_instance_types: tuple[InstanceShape, ...] = ()
    machine: Machine | None = None

    @property
    def lacks_machine(self) -> bool:
        """Whether the tier is elastic but has no image to launch. Nodes that join it themselves still run jobs."""
        return self.scale_out == "elastic" and self.machine is None

    @property
    def lead_seconds(self) -> float:
        """How long before a job's start its placement may begin."""
        if self.placement_lead_ms is not None:
            return self.placement_lead_ms / 1000
        return 0.0 if self.kind == "local-servers" else LEAD_SECONDS

    @property
    def provision_timeout_seconds(self) -> float:
        """How long a machine may take to come up before the jobs that wait for it are placed again."""
        if self.provision_timeout_ms is not None:
            return self.provision_timeout_ms / 1000
        return 2 * max(self.lead_seconds, LEAD_SECONDS)

    @property
    def startup_grace_seconds(self) -> float:
        """How long a machine may take to come up before it is terminated."""
        if self.startup_grace_ms is not None:
            return self.startup_grace_ms / 1000
        return self.provision_timeout_seconds + LEAD_SECONDS

    @property
    def durable(self) -> bool:
        """Whether machines of this tier are not reclaimed by their provider."""
        return (self.reliability or ("interruptible" if self.launch_mode == "spot" else "durable")) == "durable"


class FailurePolicy(Frozen):
    max_restarts_per_hour: Count | None = None


class FailurePolicies(Frozen):
    prefer_spare: FailurePolicy = FailurePolicy()
    avoid_spare: FailurePolicy = FailurePolicy()


class Disconnect(Frozen):
    """When a node counts as silent, and when as lost; seconds since its last heartbeat."""

    silent_seconds: Annotated[Number, Field(gt=0)] = 15
    lost_seconds: Annotated[Number, Field(gt=0)] = 60

    @model_validator(mode="after")
    def _ordered(self) -> Disconnect:
        if self.lost_seconds <= self.silent_seconds:
            raise ValueError(f"lostSeconds: must be above silentSeconds ({self.silent_seconds:g})")
        return self

    @property
    def fences(self) -> bool:
        """Whether there is time to stop a job before its node counts as lost."""
        return self.lost_seconds >= FENCE_MARGIN_SECONDS + LEAST_FENCE_SECONDS

    @property
    def fence_seconds(self) -> float:
        """When jobs are stopped. Never before the node is silent, so that a healthy node stops nothing."""
        return self.lost_seconds - FENCE_MARGIN_SECONDS if self.fences else self.silent_seconds

    @property
    def beat_seconds(self) -> float:
        """The longest time between two heartbeats that these limits allow."""
        return min(self.silent_seconds, self.fence_seconds) / BEATS_WITHIN


class Brake(Frozen):
    """More than `lostFraction` and at least `minNodes` of a pool silent: nothing is declared lost."""

    lost_fraction: Percentage = 0.2
    min_nodes: Annotated[Int, Field(ge=1)] = 3


class Health(Frozen):
    rejection_escalation_count: Annotated[Int, Field(ge=1)] = 3
    rejection_backoff_ms: Annotated[Int, Field(gt=0)] = 5000
    unhealthy_cooldown_ms: Annotated[Int, Field(gt=0)] = 600_000
    device_stable_ms: Count = 60_000
    """How long a device that was sick must report itself well before it counts again."""


class Limits(Frozen):
    spend_per_hour: Annotated[Number, Field(ge=0)] | None = None
    machines_per_job_per_hour: Annotated[Int, Field(ge=1)] = 6


class MigrationDeadlines(Frozen):
    """How long each phase of a move may take, in milliseconds."""

    placing_ms: Annotated[Int, Field(gt=0)] = 30_000
    preparing_ms: Annotated[Int, Field(gt=0)] = 600_000
    awaiting_target_ms: Annotated[Int, Field(gt=0)] = 120_000
    cutover_ms: Annotated[Int, Field(gt=0)] = 30_000
    stopping_source_ms: Annotated[Int, Field(gt=0)] | None = None
    starting_target_ms: Annotated[Int, Field(gt=0)] = 120_000


class Window(Frozen):
    cron: Cron
    time_zone: TimeZone = "UTC"
    duration_seconds: Annotated[Int, Field(gt=0)]


class Disruption(Frozen):
    max_moving: Annotated[Int, Field(ge=1)] = 1
    windows: tuple[Window, ...] = ()


class InterruptionRule(Frozen):
    """What follows a notice that a machine runs a higher risk of being taken away."""

    rebalance: Literal["drain", "cordon", "ignore"] = "drain"


class CustomRanking(Frozen):
    levels: tuple[tuple[Text, ...] | dict[Text, Number], ...]
    top_n: Annotated[Int, Field(ge=1)] = 1


class PoolSpec(Spec):
    """A set of machines in tiers, and how jobs are spread over them."""

    tiers: Annotated[tuple[Tier, ...], Field(min_length=1, json_schema_extra=merged_by("name"))]
    ranking: Literal["lexicographic", "weighted"] | CustomRanking = "lexicographic"
    max_restarts_per_hour: Count = 6
    failure_policies: FailurePolicies = FailurePolicies()
    migration: MigrationDeadlines = MigrationDeadlines()
    disconnect: Disconnect = Disconnect()
    brake: Brake = Brake()
    disruption: Disruption = Disruption()
    interruption: InterruptionRule = InterruptionRule()
    limits: Limits = Limits()
    health: Health = Health()

    @classmethod
    def broken_rules(cls, document: Mapping[str, Any]) -> Iterable[BrokenRule]:
        return broken(document)

    @property
    def fixed_tier(self) -> Tier | None:
        """Where registered nodes belong."""
        return next((tier for tier in self.tiers if tier.scale_out == "fixed"), None)

    @property
    def elastic_tier(self) -> Tier | None:
        """The first tier that starts machines: spares are ordered there."""
        return next((tier for tier in self.tiers if tier.scale_out == "elastic"), None)

    def tier(self, name: str) -> Tier | None:
        return next((tier for tier in self.tiers if tier.name == name), None)

    @property
    def lead_seconds(self) -> float:
        """The largest lead of any tier."""
        return max(tier.lead_seconds for tier in self.tiers)


class BackOff(Frozen):
    """A type of machine that the cloud does not have in a place, a subnet or zone, until then."""

    instance_type: str
    zone: str = ""
    until: Instant
    reason: str = ""


class Spend(Frozen):
    """Prices per hour of the machines that this server has ordered, as far as they are known."""

    per_hour: float = 0
    ceiling: float | None = None
    unpriced: int = 0
    """Machines whose price is not known."""


class TierStatus(Frozen):
    name: str
    nodes: int = 0
    prospective: int = 0
    max_nodes: int | None = None
    free_capacity: float = 0
    price_per_hour: float | None = None
    """Of all machines of an elastic tier whose price is known."""
    backoff: tuple[BackOff, ...] = ()
    refused: BackOff | None = None
    """The last order that the server's credentials did not allow, until one succeeds or none was tried for an hour."""


class Reclaim(Frozen):
    """A machine that its provider took away."""

    node: str
    at: Instant


class PoolStatus(Status):
    """`usedCapacityFraction` is claimed over allocatable vCPU, 0 for an empty pool."""

    node_count: int = 0
    live_spares: int = 0
    spare_target: int = 0
    used_capacity_fraction: float = 0
    claimed_capacity: float = 0
    total_capacity: float = 0
    waiting_jobs: int = 0
    tiers: tuple[TierStatus, ...] = ()
    spend: Spend | None = None
    reclaims: tuple[Reclaim, ...] = ()
    """Within the last hour."""


class Pool(Resource[PoolSpec, PoolStatus]):
    """A pool as it was read."""


def broken(document: Mapping[str, Any]) -> Iterator[BrokenRule]:
    listed = document.get("tiers")
    tiers = [tier if isinstance(tier, dict) else {} for tier in listed] if isinstance(listed, list | tuple) else []
    names: set[str] = set()
    fixed: int | None = None
    for index, tier in enumerate(tiers):
        where = f"tiers[{index}]"
        name = tier.get("name")
        if isinstance(name, str) and name in names:
            yield BrokenRule(f"{where}.name", f'"{name}" is named twice', "duplicateTier")
        if isinstance(name, str):
            names.add(name)
        if tier.get("scaleOut") == "fixed":
            if fixed is not None:
                words = f"at most one tier can be fixed, and tiers[{fixed}] is"
                yield BrokenRule(f"{where}.scaleOut", words, "severalFixedTiers")
            fixed = index if fixed is None else fixed
        yield from _tier(where, tier)
    ranking = document.get("ranking")
    if isinstance(ranking, dict):
        yield from _ranking(ranking.get("levels"))


def _ranking(levels: object) -> Iterator[BrokenRule]:
    listed = levels if isinstance(levels, list | tuple) else None
    if listed is not None and not listed:
        yield BrokenRule("ranking.levels", "at least one level is needed")
    named: set[str] = set()
    for index, level in enumerate(listed or ()):
        where = f"ranking.levels[{index}]"
        if isinstance(level, list | tuple | dict) and not level:
            yield BrokenRule(where, "at least one criterion is needed")
        ids = [name for name in level if isinstance(name, str)] if isinstance(level, list | tuple | dict) else []
        for name in ids:
            if name in named:
                yield BrokenRule(where, f'"{name}" is named twice')
            named.add(name)
        for name, weight in level.items() if isinstance(level, dict) else ():
            if isinstance(weight, int | float) and not LEAST_WEIGHT <= weight <= MOST_WEIGHT:
                yield BrokenRule(f"{where}.{name}", f"must be between {LEAST_WEIGHT} and {MOST_WEIGHT}")


def _tier(where: str, tier: Mapping[str, Any]) -> Iterator[BrokenRule]:
    kind, elastic = tier.get("kind"), tier.get("scaleOut") == "elastic"
    if tier.get("rootVolume") is not None and kind in ("oci", "local-servers"):
        yield BrokenRule(f"{where}.rootVolume", "only for tiers of kind aws", "rootVolumeNotAws")
    if elastic and kind == "local-servers":
        yield BrokenRule(f"{where}.scaleOut", "local servers cannot be launched; use fixed", "localServersNotElastic")
    if elastic and tier.get("candidateInstanceTypes") in (None, [], ()):
        yield BrokenRule(f"{where}.candidateInstanceTypes", "an elastic tier needs at least one", "noInstanceTypes")
    machine = tier.get("machine")
    tags = machine.get("tags") if isinstance(machine, dict) else None
    for tag in tags if isinstance(tags, dict) else ():
        if str(tag).startswith(TAG_PREFIX):
            words = f'"{tag}" is reserved: tags that begin with {TAG_PREFIX} are set by rmctl'
            yield BrokenRule(f"{where}.machine.tags", words, "reservedTag")
    if machine is not None and tier.get("scaleOut") == "fixed":
        yield BrokenRule(
            f"{where}.machine", "only for elastic tiers: a fixed one launches nothing", "machineNotElastic"
        )
