"""Invariants of launched instances: each boots as planned and stays within its pool's limits."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from rmctl.controllers.cloud.provider_requests import MachineRequest
from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.placement import CONTAINER, capability_labels, driver_label
from rmctl.resources import conditions
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool, Tier
from rmctl.resources.model import updated
from rmctl.resources.resource import ManagedResource
from tests.simulation.model.cloud import CloudWorld, SimInstance
from tests.simulation.model.hardware import GPU_MODEL, TYPES, offered_types
from tests.simulation.promises import LimitPassed

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent
    from tests.simulation.world import World


class InstanceLaws:
    def __init__(self, world: World, cloud: CloudWorld) -> None:
        self._world = world
        self._cloud = cloud
        self._pool: Pool | None = None
        self._planned: dict[str, tuple[Node, Pool | None]] = {}
        """Each node and its pool when the node was created, by UID. Placement and the launch were based on these."""
        self._compared: set[str] = set()
        self._tiers: list[Tier] = []
        """Every version of every tier."""

    def written(self, resource: ManagedResource[Any, Any]) -> None:
        match resource:
            case Pool():
                self._pool = resource
                self._tiers += [tier for tier in resource.spec.tiers if tier not in self._tiers]
            case Node() if resource.spec.provider != "agent":
                planned, pool = self._planned.setdefault(resource.uid, (resource, self._pool))
                known = resource.status.phase == "running" and resource.status.provider_id is not None
                if known and resource.uid not in self._compared:
                    self._compared.add(resource.uid)
                    self._compare(planned, resource, pool)
            case _:
                pass

    def _compare(self, planned: Node, node: Node, pool: Pool | None) -> None:
        """A booted node matches both its planned node and its tier's spec at the launch.

        If the tier's rollout had halted, or any tier's instance had not joined, it may match an earlier version.
        """
        assert pool is not None
        tier = pool.spec.tier(node.spec.tier or "")
        assert tier is not None
        self._world.counts["booted as planned"] += 1
        rollouts = () if pool.status.improvement is None else pool.status.improvement.rollouts
        has_timed_out = any(each.failed_boot and each.backoff for each in pool.status.tiers)
        if any(rollout.tier == tier.name and (rollout.halt or has_timed_out) for rollout in rollouts):
            hardware = TYPES[planned.spec.instance_type or ""]
            earlier = [each for each in self._tiers if each.name == tier.name]
            earlier += [updated(tier, machine=each.machine) for each in earlier]
            offering = (each for each in earlier if hardware in dict(offered_types(each)))
            if any(not list(self._mismatches(planned, node, each)) for each in offering):
                return
        for mismatch in self._mismatches(planned, node, tier):
            self._world.fail(mismatch)

    def _mismatches(self, planned: Node, node: Node, tier: Tier) -> Iterator[str]:
        assert tier.machine is not None
        instance = self._instance_of(node.name)
        hardware, status = TYPES[planned.spec.instance_type or ""], node.status
        labels = {*planned.labels, *tier.machine.labels, *capability_labels(dict(offered_types(tier))[hardware])}
        labels |= {driver_label(CONTAINER)} if tier.machine.containers else set()
        plannable = tier.zones or (tier.machine.subnets and not self._cloud.failed_lookups[instance.region])
        unknown_zone = None if plannable else instance.zone  # `leftovers` checks that it does not count as compliant
        is_spot = tier.launch_mode == "spot"
        for attribute, expected, actual in (
            ("type", hardware.name, instance.request.instance_type),
            ("launch mode", tier.launch_mode, instance.request.launch_mode),
            ("planned zone", instance.zone, planned.spec.zone or unknown_zone),
            ("zone", instance.zone, status.zone or unknown_zone),
            ("labels", sorted(labels), sorted(labels & node.labels.keys())),
            ("vCPUs", hardware.vcpus, status.capacity["vcpu"].total),
            ("GPUs", [GPU_MODEL] * hardware.gpus, [gpu.model for gpu in status.gpus]),
            ("notice polling", is_spot, is_spot and self._world.node(node.name).polls_notices),
        ):
            if expected != actual:
                yield f"{node.ref} has booted with the {attribute} {actual!r}, not {expected!r}"

    def launching(self, request: MachineRequest) -> None:
        """The provider never has more instances than `maxNodes` and `spendPerHour` allow."""
        assert self._pool is not None
        requests = [request, *(instance.request for instance in self._cloud.live_instances)]
        tier, ceiling = self._pool.spec.tier(request.tier), self._pool.spec.limits.spend_per_hour
        count = sum(other.tier == request.tier for other in requests)
        if tier is not None and tier.max_nodes is not None and count > tier.max_nodes:
            self._world.fail(LimitPassed(f"tier {tier.name} has {count} instances, with maxNodes {tier.max_nodes}"))
        spend = sum(TYPES[other.instance_type].price for other in requests)
        if ceiling is not None and spend > ceiling:
            self._world.fail(LimitPassed(f"the instances cost {spend:g} per hour, with spendPerHour {ceiling:g}"))

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        """A job starts only on a node that really has the container engine, capabilities and GPUs that it needs."""
        needs, inventory = command.spec.requirements, agent.inventory
        missing = {*needs.required_capabilities} - {*inventory.capabilities}
        missing |= {*command.devices} - {device.id for device in inventory.devices}
        if command.spec.image is not None and not agent.has_driver("container"):
            missing.add("a container engine")
        if needs.required_gpu_capacity and not command.devices:
            missing.add("a GPU")
        if missing:
            self._world.fail(f"{command.instance} starts on {agent.name} without {sorted(missing)}")

    def leftovers(self) -> Iterator[str]:
        """The pool reports what its instances cost, and a bundle reports replicas that share a zone."""
        spend = None if self._pool is None else self._pool.status.spend
        reported = 0.0 if spend is None else spend.per_hour
        cost = sum(TYPES[instance.request.instance_type].price for instance in self._cloud.live_instances)
        if reported != cost:
            yield f"the pool reports a spend of {reported:g}, but its instances cost {cost:g}"
        for bundle in self._world.watcher.owners.values():
            policy = bundle.spec.resilience_policy if isinstance(bundle, Bundle) else None
            if policy is not None and policy.same_az == "forbid":
                shared = self._zones_of(bundle, "primary") & self._zones_of(bundle, "backup")
                degraded = conditions.find(bundle.status.conditions, "ResilienceDegraded")
                if shared and (degraded is None or degraded.status != "True"):
                    yield f"both replicas of {bundle.ref} run in {sorted(shared)}, but it is not degraded"

    def _zones_of(self, bundle: ManagedResource[Any, Any], role: str) -> set[str]:
        nodes = {
            job.status.node
            for job in self._world.watcher.jobs.values()
            if (job.owner, job.spec.role, job.status.phase) == (bundle.uid, role, "running")
            if not job.spec.runs_to_completion
        }
        return {instance.zone for instance in self._cloud.live_instances if instance.request.node in nodes}

    def _instance_of(self, node: str) -> SimInstance:
        return next(instance for instance in reversed(self._cloud.instances.values()) if instance.request.node == node)
