"""Launches missing spares through the pool's provisioner, and reports what prevents further launches."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from rmctl.controllers.cloud.join_backoff import describe, find_backoff
from rmctl.controllers.scheduling.conversions import node_of
from rmctl.controllers.scheduling.provisioner import Provisioner
from rmctl.placement import NodeView, Provision
from rmctl.placement.zones import choose_zone
from rmctl.resources.commands import quoted
from rmctl.resources.durations import HOUR
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.cloud_traits import settings_table
from rmctl.resources.kinds.pool import Tier
from rmctl.resources.kinds.spare_pool import SparePool, SparePoolSpec, SparePoolStatus
from rmctl.resources.reasons import Reason
from rmctl.resources.records.machine import LaunchRequest

MAX_CONCURRENT_LAUNCHES = 10
RECHECK_SECONDS = 60.0


@dataclass(frozen=True)
class LaunchObstacle:
    """The reason why some spares cannot be launched. `until` is the time at which it clears automatically."""

    reason: Reason
    message: str
    until: float | None = None
    hint: str = ""
    """Names the other tiers that could launch spares. It also ends the message."""

    @property
    def stalled(self) -> bool:
        """True if an operator must first change a limit or a setting."""
        return self.until is None


def launch_spares(
    resource: SparePool,
    status: SparePoolStatus,
    provisioner: Provisioner | None,
    node_tiers: Sequence[str],
    count: int,
    now: float,
    *,
    nodes: Sequence[NodeView],
) -> tuple[tuple[LaunchRequest, ...], LaunchObstacle | None]:
    """Launch up to `count` instances in the spare pool's tiers. `node_tiers` has the tier of each existing node."""
    if count <= 0:
        return (), None
    if provisioner is None or provisioner.pool.spec.elastic_tier is None:
        message = f"pool {resource.spec.pool} cannot launch instances: add an elastic tier, or lower targetCount"
        return (), LaunchObstacle("NoElasticTier", message)
    if obstacle := _check_failures(resource, status, provisioner):
        return (), obstacle
    tag = resource.spec.model_dump(mode="json", by_alias=True, include={"warm_for", "reserved_for", "exclusive"})
    fields = {"region": resource.spec.shape.region, "spare": tag}
    machines: list[LaunchRequest] = []
    for number in range(count):
        result = next_spare(provisioner, resource.spec, [*node_tiers, *(each.tier for each in machines)], nodes, now)
        if isinstance(result, LaunchObstacle):
            return tuple(machines), result
        if status.next_attempt_at is not None and now < status.next_attempt_at:
            message = f"{status.problem}; the next launch is at {rfc3339(status.next_attempt_at)}"
            return (), LaunchObstacle("BackingOff", message, status.next_attempt_at)
        machines.append(provisioner.launch(result, f"{resource.uid} {status.ordered + number}", fields))
        provisioner = provisioner.after(machines[-1])
        nodes = (*nodes, node_of(machines[-1]))
    return tuple(machines), None


def _check_failures(resource: SparePool, status: SparePoolStatus, provisioner: Provisioner) -> LaunchObstacle | None:
    """No job is charged for a spare that fails unused, so each spare of the target has the allowance of one job."""
    limit = provisioner.pool.spec.limits.machines_per_job_per_hour
    allowed = limit * resource.spec.target_count
    if len(status.failed_at) <= allowed:
        return None
    until = status.failed_at[-allowed - 1] + HOUR
    message = (
        f"{len(status.failed_at)} unused spares failed in the last hour, and machinesPerJobPerHour allows {limit} "
        f"per spare; the next launch is at {rfc3339(int(until))}. See {quoted('get nodes')}"
    )
    return LaunchObstacle("BackingOff", message, until)


def next_spare(
    provisioner: Provisioner, spec: SparePoolSpec, node_tiers: Sequence[str], nodes: Sequence[NodeView], now: float
) -> Provision | LaunchObstacle:
    """Return a launch in the first tier that allows one, or else the obstacles of them all.

    The zone is chosen with regard to `nodes`. A launch into an avoided zone is the last resort.
    """

    def try_tier(tier: Tier) -> Provision | LaunchObstacle:
        return spare_in_tier(provisioner, tier, spec.shape.instance_type, node_tiers.count(tier.name), nodes, now)

    tiers = spec.tiers_in(provisioner.pool.spec)
    if not tiers:
        return LaunchObstacle("InvalidShape", f"pool {spec.pool} no longer has any of the listed tiers: change `tiers`")
    results = [try_tier(tier) for tier in tiers]
    if launches := [result for result in results if isinstance(result, Provision)]:
        avoided = provisioner.avoided_zones
        return next((launch for launch in launches if avoided.isdisjoint(launch.zones)), launches[0])
    obstacles = [result for result in results if isinstance(result, LaunchObstacle)]
    nearby = (tier for tier in provisioner.pool.spec.tiers if tier.region in (None, spec.shape.region))
    others = [tier for tier in nearby if tier.scale_out == "elastic" and isinstance(try_tier(tier), Provision)]
    names = ", ".join(tier.name for tier in (*tiers, *others))
    hint = f"; to use other tiers too, set `tiers: [{names}]` in the spare-pool" if others else ""
    first_to_clear = min(obstacles, key=lambda obstacle: obstacle.until or math.inf)
    return replace(first_to_clear, message="; ".join(each.message for each in obstacles) + hint, hint=hint)


def spare_in_tier(
    provisioner: Provisioner, tier: Tier, instance_type: str, size: int, nodes: Sequence[NodeView], now: float
) -> Provision | LaunchObstacle:
    """Apply the same policy that schedules jobs, and translate any rejection into spare pool terms."""
    pool, supply = provisioner.pool, provisioner.supply
    policy = next(policy for policy in provisioner.policy.tiers if policy.name == tier.name)
    shape = next((shape for shape in policy.shapes if shape.instance_type == instance_type), None)
    if tier.kind not in provisioner.scheduling.clouds:
        table = settings_table(tier.kind)
        return LaunchObstacle("NoAccess", f"tier {tier.name}: the server settings have no [{table}] section")
    is_full = policy.max_nodes is not None and size >= policy.max_nodes
    if (joins := find_backoff(pool, tier.name)) and (policy.closed or (is_full and policy.max_nodes != tier.max_nodes)):
        message = f"tier {tier.name}: {policy.closed or describe(pool, joins)}"
        return LaunchObstacle("BackingOff", message, max(joins.next_launch_at or 0.0, now + RECHECK_SECONDS))
    if policy.closed:
        return LaunchObstacle(
            "NoElasticTier", f"tier {tier.name} in pool {pool.name} cannot launch instances: {policy.closed}"
        )
    if shape is None:
        message = f"tier {tier.name} no longer offers {instance_type}: change shape.instanceType"
        return LaunchObstacle("InvalidShape", message)
    if is_full:
        message = f"tier {tier.name} is at its cap ({size} of {policy.max_nodes} nodes)"
        remedy = "enlarge its reservation and maxNodes" if tier.launch_mode == "reserved" else "raise its maxNodes"
        return LaunchObstacle("AtMaxNodes", f"{message}: {remedy}, or lower targetCount")
    if shape.budget is not None:
        return LaunchObstacle("SpendCeiling", f"{shape.closed}: raise its spendPerHour, or lower targetCount")
    if shape.closed:
        until = min((entry.until for entry in supply.backoffs(tier, instance_type)), default=None)
        return LaunchObstacle("InvalidShape" if until is None else "BackingOff", shape.closed, until)
    zones = policy.zones if shape.zones is None else shape.zones
    return Provision(tier.name, shape, choose_zone(zones, policy, nodes, is_spare=True))
