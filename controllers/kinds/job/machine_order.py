"""The order for a machine that a waiting job needs: the job gets its place on it before it exists."""

from __future__ import annotations

from dataclasses import replace

from rmctl.controllers import machine_orders
from rmctl.controllers.instance_description import planned_shape
from rmctl.controllers.kinds.job.decision import DecisionBuilder
from rmctl.controllers.runtime.fleet import node_of
from rmctl.controllers.supply import Supply
from rmctl.placement import Placed, Provision, Request
from rmctl.placement.claims import granted_devices
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.records.machine import NewMachine

HOUR = 3600.0


def recent(builder: DecisionBuilder) -> tuple[float, ...]:
    """When machines were ordered for this job within the last hour."""
    return tuple(at for at in builder.status.machines_at if builder.now - at < HOUR)


def ordering(builder: DecisionBuilder, machine: NewMachine) -> DecisionBuilder:
    """Order the machine with the decision."""
    ordered = builder.with_status(machines_at=(*recent(builder), builder.now))
    return replace(ordered, machines=(*ordered.machines, machine))


def refusal(builder: DecisionBuilder, pool: Pool) -> str:
    """Why no machine is ordered for the job, although one would have room for it."""
    most = pool.spec.limits.machines_per_job_per_hour
    if len(recent(builder)) < most:
        return ""
    return f"{most} machines were ordered for it within an hour, the most that pool {pool.name} allows a job"


def order(
    builder: DecisionBuilder, pool: Pool, answer: Provision, request: Request, attempt: int | None = None
) -> tuple[NewMachine, Placed]:
    """The machine, and the place of the job on it; `attempt` is that of the instance, by default the present one.

    The name of the node follows from the job and its attempt, so that a pass that is repeated orders no second one.
    """
    status = builder.status
    identity = f"{builder.job.uid} {status.run_generation} {status.attempt if attempt is None else attempt}"
    machine = new_machine(pool, answer, builder.view.supply, identity)
    node = node_of(machine)
    return machine, Placed(machine.node, answer.tier, answer.violated, granted_devices(request, node, binpack=True))


def new_machine(pool: Pool, answer: Provision, supply: Supply, identity: str) -> NewMachine:
    """The machine that the placer asks for, in the first place that may have one. Its name follows from `identity`."""
    tier = pool.spec.tier(answer.tier)
    assert tier is not None
    shape = next(
        shape
        for shape in supply.shapes(tier)
        if shape.instance_type == answer.shape.instance_type
        and planned_shape(shape, tier.machine).capacity == answer.shape.capacity
    )
    places = supply.open_places(tier, shape.instance_type)
    allowed = [place for place in places if not answer.zones or supply.zone_of(tier, place) in answer.zones]
    return machine_orders.new_machine(identity, pool, tier, shape, (allowed or places)[0], supply)
