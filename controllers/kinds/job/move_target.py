"""The place that a moving job gets: planned like any other, on any node but its own."""

from __future__ import annotations

from dataclasses import dataclass, replace

from rmctl.controllers import placement_requests
from rmctl.controllers.kinds.job import awaited_devices, instances, machine_order, move_group
from rmctl.controllers.kinds.job.decision import DecisionBuilder, is_drained
from rmctl.controllers.kinds.job.placement import claim_for, gpu_index, placement_event, reservation_of
from rmctl.controllers.kinds.job.view import placement_request
from rmctl.controllers.messages import missing_pool
from rmctl.controllers.runtime.decision import Reserve
from rmctl.placement import FleetView, Placed, PoolPolicy, Provision, Request, place, plan
from rmctl.placement.explain.trace import FIRST_RANKED, summary
from rmctl.resources.kinds.job import TakenFrom
from rmctl.resources.kinds.migration import Migration
from rmctl.resources.records.event import Event
from rmctl.resources.records.machine import NewMachine

LEAVES = "the job moves away from it"
"""Why the placer leaves out the node of a moving job."""


@dataclass(frozen=True)
class MoveTarget:
    """A place for the new instance, and what has to be committed to have it."""

    instance: instances.InstanceId
    node: str
    claim: Reserve
    event: Event
    gpu_index: int | None
    reservation: TakenFrom | None
    machine: NewMachine | None = None
    """The machine that has to be started for it."""


def find(builder: DecisionBuilder, migration: Migration | None, source_node: str) -> MoveTarget | str:
    """Plan the new instance. A text says why there is no place. `migration` is None for an update.

    The jobs that must stay on one node with this one are planned as if they had left the old node too. A migration of
    one of them alone finds no place.
    """
    job, view = builder.job, builder.view
    if view.pool is None:
        return missing_pool(job.spec.pool, "bundle")
    if builder.facts.conflicts:
        return "other jobs took the capacity while this one was planned"
    stays = move_group.why_it_stays(builder, source_node)
    if stays:
        return stays
    policy = view.policy(view.pool)
    group = {f"{job.project}/{job.name}", *(peer.mate.owner for peer in move_group.peers(builder))}
    node = view.fleet.node(source_node)
    leaving = [] if node is None else [name for name, claim in node.claims.items() if claim.owner in group]
    with view.fleet.without(leaving) as fleet:
        lost_races = {**builder.facts.excluded, source_node: LEAVES}
        if placement_requests.asks_of(job.spec):
            lost_races |= dict.fromkeys(awaited_devices.nodes(fleet, job.spec.pool), "its machine has not come yet")
        request = placement_request(job, builder.status, view, fleet, lost_races, now=builder.now)
        if request.pin is not None:
            return f"is bound to {request.pin}"
        if migration is not None:
            overrides = request.override_reservation or migration.spec.override_reservation
            request = replace(request, pin=migration.spec.target_node_id, override_reservation=overrides, spare="any")
        result = place(request, fleet, policy, seed=builder.facts.seed, first=FIRST_RANKED)
        if not result.placed and request.pin is not None and is_drained(builder, source_node):
            request = replace(request, pin=None)  # to leave the node counts for more than where to
            result = place(request, fleet, policy, seed=builder.facts.seed, first=FIRST_RANKED)
        pinned = "" if result.placed else _refusal_of(request, fleet, policy)
    payload = summary(result, policy.ranking).to_dict()
    attempt, answer, machine = builder.status.next_attempt, result.answer, None
    if isinstance(answer, Provision):
        refused = machine_order.refusal(builder, view.pool)
        if request.want is not None:
            refused = "no machine is ordered to move a job that needs devices"
        if refused:
            return refused
        machine, answer = machine_order.order(builder, view.pool, answer, request, attempt)
    if not isinstance(answer, Placed):
        return pinned or str(payload["sentence"])
    instance = instances.InstanceId(job.uid, builder.status.run_generation, attempt)
    return MoveTarget(
        instance,
        answer.node,
        Reserve(claim_for(builder, answer, str(instance)), request.labels),
        placement_event(answer, payload),
        gpu_index(answer),
        reservation_of(answer),
        machine,
    )


def _refusal_of(request: Request, fleet: FleetView, policy: PoolPolicy) -> str:
    """Why the node refuses the job for which the migration asks."""
    found = plan(request, fleet, policy).rejections if request.pin is not None else ()
    return next((f"{one.node} {one.text}" for one in found if one.node == request.pin), "")
