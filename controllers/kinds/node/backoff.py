"""Decides which instance types, zones and tiers to avoid after a failed launch, and for how long.

A failure blocks only the options that it affects. Once a tier's failures have used up a fraction of its provision
timeout, the whole tier is skipped briefly, so that jobs reach later tiers however many types and zones the tier has.
If a job must leave its node by a deadline, the time until then takes the place of a longer provision timeout.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from rmctl.controllers.cloud.instance_description import place_of
from rmctl.controllers.cloud.launch_limits import image_of, machine_image
from rmctl.controllers.cloud.provider_requests import CREDENTIALS_BACKOFF_SECONDS, UNREACHABLE_BACKOFF_SECONDS
from rmctl.controllers.cloud.supply import Supply
from rmctl.controllers.kinds.node.machine import shape_of
from rmctl.resources.devices import Device
from rmctl.resources.kinds.cloud_traits import traits_of
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import InstanceShape, PoolSpec, Tier
from rmctl.resources.records.agent_report import Inventory
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.machine import BOOT_TIMEOUT, SKIPPED, THROTTLED, UNREACHABLE, LaunchBackoff, are_planned
from rmctl.resources.values import changed

TIER_BUDGET_FRACTION = 0.2
"""Fraction of the provision timeout that a tier's failures may consume before the tier is skipped."""
SKIP_FRACTION = 0.02
"""Skip duration as a fraction of the provision timeout. A job that fits no later tier is delayed this long by each
failure."""
MIN_SKIP_SECONDS = 5.0
"""Long enough for jobs to be rescheduled, and for the failed launch to stop counting against the pool's limits."""
MAX_ROTATION_SECONDS = 3600.0
UNREACHABLE_RENEWAL_SECONDS = 60.0
UNDERSIZED_SECONDS = 3600.0


@dataclass(frozen=True)
class LaunchFailure:
    code: str
    """A `RejectionCode`, BOOT_TIMEOUT, THROTTLED, UNREACHABLE or SKIPPED."""
    message: str
    """The provider's error message, if there is one."""
    problem: str
    """The same error, phrased for the node's status."""
    accepted: bool = False
    """Whether the provider had accepted the launch."""


class BackoffScope(Enum):
    TYPE_IN_PLACE = auto()
    PLACE = auto()
    SUBNET = auto()
    QUOTA = auto()
    TIER = auto()


class BackoffRule(NamedTuple):
    scope: BackoffScope
    seconds: float


DEFAULT_RULE = BackoffRule(BackoffScope.TYPE_IN_PLACE, 180.0)
"""Applies to insufficient capacity and to any unclassified failure, so that every failed launch backs off."""
RULES: Mapping[str, BackoffRule] = {
    "NOT_OFFERED": BackoffRule(BackoffScope.TYPE_IN_PLACE, 21_600.0),
    "INVALID": BackoffRule(BackoffScope.TYPE_IN_PLACE, 300.0),
    "SUBNET_FULL": BackoffRule(BackoffScope.SUBNET, 180.0),
    "QUOTA": BackoffRule(BackoffScope.QUOTA, 600.0),
    "CREDENTIALS": BackoffRule(BackoffScope.TIER, CREDENTIALS_BACKOFF_SECONDS),
    UNREACHABLE: BackoffRule(BackoffScope.TIER, UNREACHABLE_BACKOFF_SECONDS),
    THROTTLED: BackoffRule(BackoffScope.TIER, 180.0),
    BOOT_TIMEOUT: BackoffRule(BackoffScope.PLACE, 300.0),
    SKIPPED: BackoffRule(BackoffScope.TIER, MIN_SKIP_SECONDS),
}


def after_launch_failure(
    failure: LaunchFailure,
    seconds: float,
    node: Node,
    pool: PoolSpec | None,
    supply: Supply,
    now: float,
    deadline: float = math.inf,
) -> tuple[LaunchBackoff, ...]:
    """Return the backoff entries to store for a failed launch. Existing entries are never shortened.

    `seconds` is how long the launch took to fail. `deadline` is when a job that waited for it will be evicted.
    """
    tier = None if pool is None else pool.tier(node.spec.tier or "")
    if pool is None or tier is None:
        return ()
    rule = RULES.get(failure.code, DEFAULT_RULE)
    until = now + rule.seconds + _rotation_seconds(rule.scope, seconds, tier, supply)
    if failure.accepted and rule.scope is not BackoffScope.TIER:  # avoid a costly retry while the job tries later tiers
        until += sum(later.provision_timeout_seconds for later in _later_tiers(pool, tier))
    first, *others = (
        LaunchBackoff(node.spec.pool, tier.name, instance_type, place, until, failure.message, failure.code)
        for instance_type, place in _affected(rule.scope, node, pool, tier, supply)
    )
    entries = _merged(supply.launch_backoffs, (changed(first, wasted_seconds=seconds), *others))
    entries = _merged(entries, tuple(_skipped_tiers(pool, entries, now, deadline)))
    return tuple(entry for entry in entries if entry not in supply.launch_backoffs)


def is_out_of_time(seconds: float, tier: Tier, pool: PoolSpec | None, time_left: float) -> bool:
    """Return True if a launch that has been retried for this long must make way for a later tier."""
    has_later_tier = pool is not None and tier in pool.tiers and bool(_later_tiers(pool, tier))
    return has_later_tier and seconds >= TIER_BUDGET_FRACTION * time_left


def while_unreachable(node: Node, supply: Supply, now: float) -> tuple[LaunchBackoff, ...]:
    """Extend the backoff for as long as the provider cannot be reached to look up an abandoned launch.

    Until it can, every new launch would leave behind another stranded node.
    """
    return tuple(
        changed(entry, until=now + UNREACHABLE_RENEWAL_SECONDS)
        for entry in supply.launch_backoffs
        if (entry.tier, entry.code) == (node.spec.tier, UNREACHABLE)
        and entry.until < now + UNREACHABLE_RENEWAL_SECONDS / 2
    )


def after_missing_gpus(
    node: Node, planned: Sequence[Device], reported: Sequence[Device], pool: PoolSpec | None, supply: Supply, now: float
) -> tuple[LaunchBackoff, ...]:
    """Avoid a type if an instance has just connected with fewer or lesser GPUs than were planned.

    No GPUs at all suggest a missing driver, so every GPU type that would boot the same image is avoided too.
    """
    actual = sum(device.kind == "gpu" for device in reported)
    if not are_planned(device.id for device in planned):
        return ()
    if actual >= len(planned):
        lack = _find_gpu_shortfall(planned, [gpu for gpu in reported if gpu.kind == "gpu" and gpu.parent is None])
        return (_undersized(node, f"{node.name} reported {lack}", now),) if lack else ()
    reason = f"{node.name} reported {actual} of the {len(planned)} GPUs that the pool declares"
    if actual or pool is None or node.spec.instance is None:
        return (_undersized(node, reason, now),)
    own = _undersized(node, f"{reason}; check that its image has a GPU driver", now)
    tiers = (tier for tier in pool.tiers if image_of(tier, supply) == machine_image(node.spec.instance))
    shapes = ((tier, shape) for tier in tiers for shape in supply.shapes(tier) if shape.gpus)
    return _merged((own,), [changed(own, tier=tier.name, instance_type=shape.instance_type) for tier, shape in shapes])


def _find_gpu_shortfall(planned: Sequence[Device], reported: Sequence[Device]) -> str | None:
    """Describe how the GPUs fall short. Whatever the node does not report is assumed to be as planned."""
    declared, actual = (
        min((int(text) for gpu in gpus if (text := gpu.attributes.get("vramGiB", "")).isdecimal()), default=0)
        for gpus in (planned, reported)
    )
    if 0 < actual < declared:
        return f"GPUs with {actual} GiB, but its type declares vramGiB {declared}"
    links = [link for gpu in reported for link in gpu.links.values()]
    if any(gpu.links for gpu in planned) and links and not any(link.startswith("NV") for link in links):
        return "GPUs without NVLink, but its type declares nvlink"
    return None


def after_overstatement(
    node: Node, shape: InstanceShape | None, allocations: Sequence[Allocation], inventory: Inventory, now: float
) -> tuple[LaunchBackoff, ...]:
    """Avoid a type if a newly connected instance is too small for a job that it was launched for.

    If the job has already left, the node's previous allocations are used instead.
    """
    if shape is None or node.status.phase not in ("prospective", "booting"):
        return ()
    before = {name: amount.reserved for name, amount in node.status.capacity.items()}
    for name, unit, declared, actual, claimed in (
        (
            "vcpu",
            "vCPU",
            shape.total_capacity,
            inventory.capacity_milli / 1000,
            [a.capacity_milli / 1000 for a in allocations],
        ),
        ("cores", "cores", shape.total_cores, inventory.cores, [a.cores for a in allocations]),
        ("memory", "MiB of memory", shape.memory_mib, inventory.memory_mib, [a.memory_mib for a in allocations]),
    ):
        if actual < declared and max(claimed, default=before.get(name, 0.0)) > actual:
            reason = f"{shape.instance_type} declares {declared:g} {unit}, but the instance has {actual:g}"
            return (_undersized(node, reason, now),)
    return ()


def _rotation_seconds(scope: BackoffScope, seconds: float, tier: Tier, supply: Supply) -> float:
    """Return how long it would take to try the tier's other options, if each took as long as this failed launch.

    Extending the backoff by this amount ensures that they are all tried before the failed option is retried.
    """
    options = {
        BackoffScope.TYPE_IN_PLACE: len(tier.launch_locations) * len(supply.shapes(tier)),
        BackoffScope.PLACE: len(tier.launch_locations),
    }
    return min(max(options.get(scope, 0) - 1, 0) * seconds, MAX_ROTATION_SECONDS)


def _later_tiers(pool: PoolSpec, tier: Tier) -> list[Tier]:
    return [later for later in pool.tiers[pool.tiers.index(tier) + 1 :] if later.scale_out == "elastic"]


def _affected(scope: BackoffScope, node: Node, pool: PoolSpec, tier: Tier, supply: Supply) -> list[tuple[str, str]]:
    """Return the affected (instance type, location) pairs. An empty string matches everything."""
    instance_type, place = node.spec.instance_type or "", place_of(node.spec)
    traits = traits_of(tier.kind)
    match scope:
        case BackoffScope.TYPE_IN_PLACE:
            return [(instance_type, place)]
        case BackoffScope.PLACE:
            return [("", place)]
        case BackoffScope.SUBNET:
            return [("", "" if traits.has_regional_subnets else place)]
        case BackoffScope.QUOTA:
            names = (instance_type, *_types_over_quota(shape_of(node, pool), tier, supply))
            return [(name, place if traits.has_zonal_quotas else "") for name in dict.fromkeys(names)]
        case BackoffScope.TIER:
            return [("", "")]


def _types_over_quota(refused: InstanceShape | None, tier: Tier, supply: Supply) -> list[str]:
    """Return the types that share the quota and are at least as large. Quotas count CPUs, so smaller types may fit."""
    if refused is None:
        return []
    quota_of = traits_of(tier.kind).quota_of
    quota = quota_of(refused.instance_type, tier.launch_mode)
    return [
        shape.instance_type
        for shape in supply.shapes(tier)
        if quota_of(shape.instance_type, tier.launch_mode) == quota and shape.total_capacity >= refused.total_capacity
    ]


def _skipped_tiers(
    pool: PoolSpec, entries: Sequence[LaunchBackoff], now: float, deadline: float
) -> Iterator[LaunchBackoff]:
    """Yield the tiers to skip. Every failure in the pool renews the skips, because a failure reschedules a job.

    A tier is skipped only in favor of later tiers that have wasted less time. Otherwise the last tier could hold a job
    for one timeout per zone. Skips are short, in case the later tiers cannot serve the job. A tier's skip always ends
    after the skips of the tiers that are preferred over it.
    """
    failures = {tier.name: [entry for entry in entries if entry.tier == tier.name] for tier in pool.tiers}
    wasted = {name: sum(entry.wasted_seconds for entry in group) for name, group in failures.items()}
    ends: dict[str, float] = {}
    for tier in reversed(pool.tiers):
        preferred = [later.name for later in _later_tiers(pool, tier) if wasted[later.name] < wasted[tier.name]]
        timeout = min(tier.provision_timeout_seconds, deadline - now)
        if preferred and wasted[tier.name] >= TIER_BUDGET_FRACTION * timeout:
            seconds = max(SKIP_FRACTION * timeout, MIN_SKIP_SECONDS)
            ends[tier.name] = max(ends.get(name, now) for name in preferred) + seconds
            worst = max(failures[tier.name], key=lambda entry: entry.wasted_seconds)
            reason = f"later tiers are tried first: {worst.reason}"
            yield LaunchBackoff(worst.pool, tier.name, "", "", ends[tier.name], reason, SKIPPED)


def _merged(existing: Sequence[LaunchBackoff], new: Sequence[LaunchBackoff]) -> tuple[LaunchBackoff, ...]:
    """Merge entries, keeping the longer-lasting one for each tier, type and location."""
    by_end = sorted((*existing, *new), key=lambda entry: entry.until)
    return tuple({(entry.tier, entry.instance_type, entry.place): entry for entry in by_end}.values())


def _undersized(node: Node, reason: str, now: float) -> LaunchBackoff:
    spec = node.spec
    return LaunchBackoff(spec.pool, spec.tier or "", spec.instance_type or "", "", now + UNDERSIZED_SECONDS, reason)
