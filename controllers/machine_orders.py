"""The one way to get capacity: an existing node, or the launch of an instance together with its planned node.

Pending jobs, moves, updates and spares all use a `Provisioner`. So do `why`, `plan` and drains, to predict them.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

from rmctl.controllers.fleet.view import node_of
from rmctl.controllers.instance_description import describe, planned_devices, planned_shape
from rmctl.controllers.launch_limits import closed_tiers
from rmctl.controllers.placement_requests import policy_of
from rmctl.controllers.placement_settings import Scheduling
from rmctl.controllers.supply import Supply
from rmctl.placement import FleetView, Placed, Plan, PoolPolicy, Provision, Request, place, plan
from rmctl.placement.claims import granted_devices
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job import Job, JobStatus
from rmctl.resources.kinds.pool import InstanceShape, Pool, Tier
from rmctl.resources.names import label_problem
from rmctl.resources.records.machine import NewMachine


class Assignment(NamedTuple):
    request: Request
    """The request that `plan` answers."""
    plan: Plan
    placed: Placed | None = None
    """None if the request is unschedulable."""
    machine: NewMachine | None = None
    """The instance to launch, if `placed` is on a new one."""


@dataclass(frozen=True)
class Provisioner:
    """One pool at one instant. It is pure: the caller commits the launches that it returns."""

    pool: Pool
    scheduling: Scheduling
    supply: Supply
    closed: Mapping[str, str] = field(default_factory=dict)
    """The tiers that launch nothing for the job at hand, with the reason."""
    policy: PoolPolicy = field(init=False)

    def __post_init__(self) -> None:
        policy = policy_of(self.pool.spec, self.scheduling, archived=self.pool.deleting, supply=self.supply)
        object.__setattr__(self, "policy", with_closed_tiers(policy, self.closed))

    def for_job(self, job: Job, status: JobStatus, now: float) -> Provisioner:
        """With the limits that follow from this job's earlier instances."""
        closed = closed_tiers(job, status, self.pool, self.supply, now)
        return self if closed == self.closed else replace(self, closed=closed)

    def after(self, machine: NewMachine) -> Provisioner:
        """With the budget that is left after this launch."""
        return replace(self, supply=replace(self.supply, spent=self.supply.spent + (machine.price or 0.0)))

    def assign(
        self,
        request: Request,
        fleet: FleetView,
        identity: str,
        *,
        seed: int | None = None,
        first: int = 0,
        full: bool = False,
    ) -> Assignment:
        """Find a node for the request, or plan an instance whose name follows from `identity`.

        The plan ranks the `first` best nodes. A `full` plan accounts for every node, and is slower.
        """
        search = partial(plan, seed=seed) if full else partial(place, seed=seed, first=first)
        result = search(request, fleet, self.policy)
        match answer := result.answer:
            case Provision():
                machine = self.launch(answer, identity)
                devices = granted_devices(request, node_of(machine), binpack=True)
                return Assignment(request, result, Placed(machine.node, answer.tier, answer.violated, devices), machine)
            case Placed():
                for name in self._used_spares(request, answer, fleet):
                    pinned = replace(request, pin=name)
                    reuse = search(pinned, fleet, self.policy)
                    if isinstance(reuse.answer, Placed) and len(reuse.answer.violated) <= len(answer.violated):
                        return Assignment(pinned, reuse, reuse.answer)
                return Assignment(request, result, answer)
            case _:
                return Assignment(request, result)

    def launch(self, answer: Provision, identity: str, fields: Mapping[str, Any] | None = None) -> NewMachine:
        """The instance for this answer, in the first place that may have one. `fields` are added to its node's spec."""
        tier, supply = self.pool.spec.tier(answer.tier), self.supply
        assert tier is not None
        shape = next(
            shape
            for shape in supply.shapes(tier)
            if shape.instance_type == answer.shape.instance_type
            and planned_shape(shape, tier.machine).capacity == answer.shape.capacity
        )
        places = supply.open_places(tier, shape.instance_type)
        if places == ("",):  # the tier leaves the zone open, but the job may have to join others in theirs
            places = answer.zones or places
        allowed = [place for place in places if not answer.zones or supply.zone_of(tier, place) in answer.zones]
        return new_machine(identity, self.pool, tier, shape, (allowed or places)[0], supply, fields)

    def _used_spares(self, request: Request, answer: Placed, fleet: FleetView) -> Iterator[str]:
        """If the answer would consume a spare: the idle former spares of its tier that are at least as warm.

        Taking one of those is just as fast, and saves the launch of a replacement.
        """
        spare = fleet.node(answer.node)
        if spare is None or not spare.unconsumed_spare or request.pin is not None or answer.inside is not None:
            return
        if not any(tier.elastic and tier.name == answer.tier for tier in self.policy.tiers):
            return
        for node in fleet.pool(request.pool):
            was_spare = node.spare is not None and not node.unconsumed_spare and node.tier == spare.tier
            idle = was_spare and node.booted and all(claim.service for claim in node.claims.values())
            if idle and node.name not in request.excluded and request.images & spare.images <= node.images:
                yield node.name


def with_closed_tiers(policy: PoolPolicy, closed: Mapping[str, str]) -> PoolPolicy:
    """A closed tier launches nothing. Its existing nodes can still be used."""
    if not closed:
        return policy
    tiers = (replace(tier, closed=tier.closed or closed.get(tier.name, "")) for tier in policy.tiers)
    return replace(policy, tiers=tuple(tiers))


def new_machine(
    identity: str,
    pool: Pool,
    tier: Tier,
    shape: InstanceShape,
    place: str,
    supply: Supply,
    more: Mapping[str, Any] | None = None,
) -> NewMachine:
    """A machine in a place of its tier, which is a subnet or a zone, or "" for any.

    The name of the node follows from `identity`, so that a pass that is repeated orders no second one. `more` are
    fields of the node's spec.
    """
    planned = planned_shape(shape, tier.machine)
    return NewMachine(
        node=f"{_label(tier.name)}{hashlib.sha256(identity.encode()).hexdigest()[:8]}",
        pool=pool.name,
        tier=tier.name,
        spec={**_spec(pool, tier, shape, place, supply), **(more or {})},
        amounts={"vcpu": planned.capacity.capacity_milli, "cores": planned.capacity.cores, "memory": shape.memory_mib},
        devices=planned_devices(shape),
        labels=planned.labels,
        price=shape.price_per_hour,
        most=tier.max_nodes,
        spend=pool.spec.limits.spend_per_hour,
    )


def _label(tier: str) -> str:
    """The start of a node's name. A stored tier may have a name that is not a DNS label."""
    words = re.sub(r"[^a-z0-9]+", "-", tier.lower()).strip("-") if label_problem(tier) else tier
    return f"{words[:54]}-" if words else ""


def _spec(pool: Pool, tier: Tier, shape: InstanceShape, place: str, supply: Supply) -> Document:
    instance = describe(tier, shape, supply.catalog(tier))
    spec: Document = {
        "pool": pool.name,
        "tier": tier.name,
        "provider": tier.kind,
        "instanceType": shape.instance_type,
        "instance": instance.model_dump(mode="json", by_alias=True, exclude_defaults=True),
    }
    if tier.region is not None:
        spec["region"] = tier.region
    subnets = () if tier.machine is None else tier.machine.subnets
    if tier.kind == "oci" and subnets:
        spec["subnet"] = subnets[0]
    if place in tier.subnet_places:
        spec["subnet"] = place
    if zone := supply.zone_of(tier, place):
        spec["zone"] = zone
    return spec
