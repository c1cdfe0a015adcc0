"""Applies the pool's `queue` to a job that needs a node, and reports the job as queued."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import replace
from functools import cache, partial
from typing import NamedTuple

from rmctl.controllers.kinds.job.core import queue_fields, restart_fields
from rmctl.controllers.kinds.job.core.conversions import placement_request
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.messages import describe_refusals
from rmctl.controllers.kinds.job.core.restart_policy import known_refusals
from rmctl.controllers.scheduling.conversions import claim_of
from rmctl.controllers.scheduling.loans import awaits_recall
from rmctl.controllers.scheduling.preemption import nominate_bypassing, plan_preemption
from rmctl.controllers.scheduling.provisioner import Provisioner
from rmctl.controllers.scheduling.queue_messages import (
    describe_held,
    describe_limit,
    describe_queued,
    describe_victims,
    victims_of,
)
from rmctl.controllers.scheduling.rivals import claims_after
from rmctl.controllers.scheduling.schedule import Granted, NoFit
from rmctl.controllers.scheduling.turn import TooLarge
from rmctl.placement import Claim, FleetView, Request
from rmctl.placement.explain.explanation import describe_short_share, find_obstacle
from rmctl.placement.reservations import list_short_bookings
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_fields.preemption import PREEMPTIBLE_PRIORITY
from rmctl.resources.kinds.pool_queue import Nomination, QueueStatus
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.reasons import QUEUED, nature_of
from rmctl.resources.records.event import Event

MAX_PREEMPTING_SLOTS = 16
"""For how many further slots an array preempts at a time."""


class Confinement(NamedTuple):
    """What a job may use. `resource` is set for a preemptible job that is beyond that limit of its project."""

    provisioner: Provisioner
    excluded: dict[str, str]
    resource: str | None = None


def confine(
    builder: DecisionBuilder, requests: Sequence[Request], fleet: FleetView, provisioner: Provisioner
) -> Confinement:
    """Keep a preemptible job that is beyond its project's limit from launching instances and taking spares.

    Keep any other job off the nodes on which it would cost more than the limit allows.
    """
    turn = builder.view.turn
    if turn is None:
        return Confinement(provisioner, {})
    if not turn.contender.is_exempt:
        return Confinement(provisioner, turn.charges(fleet).exclusions(requests))
    with fleet.without(allocation.id for allocation in builder.view.allocations):
        resource = turn.beyond_limit(requests, fleet)
    spares = [node.name for node in fleet.pool(provisioner.pool.name) if node.unconsumed_spare] if resource else []
    if resource is None or not (spares or provisioner.pool.spec.elastic_tier):
        return Confinement(provisioner, {})
    reason = f"the job is preemptible, and beyond the {resource} limit of project {turn.project}"
    return Confinement(provisioner.without_launches(reason), dict.fromkeys(spares, reason), resource)


def held_claims(builder: DecisionBuilder) -> list[Claim]:
    """Return the claims of the nominations that the job must respect.

    A job that is restarting bypasses them, and so does a job whose co-located group has already started. A preemptible
    job never does, or it would take back the capacity that it was preempted for. Nor does a later attempt that has to
    queue, or two co-located jobs could take turns keeping each other on their node.
    """
    turn = builder.view.turn
    if turn is None or not turn.policy.backfill:
        return _claims_after_reservations(builder)
    if not turn.ahead:
        return []
    if builder.job.spec.preemptible or builder.status.preemption is not None:
        return turn.held_claims()
    if builder.queues_every_attempt and (builder.status.last_exit is not None or builder.status.attempt > 1):
        return turn.held_claims()
    is_restarting = bool(builder.ended_allocations) and builder.job.status.waiting_since is None
    is_following = any(builder.view.fleet.nodes_of(sibling.job.owner) for sibling in builder.colocated)
    return [] if is_restarting or is_following else turn.held_claims()


def _claims_after_reservations(builder: DecisionBuilder) -> list[Claim]:
    """A job must not get ahead of the queue by entering a reservation in its last minute, and outliving it."""
    view = builder.view
    if view.pool is None or not (view.rivals and builder.job.spec.ends_if_preempted):
        return []
    request = placement_request(builder.job, builder.status, view, view.fleet, now=builder.now)
    return claims_after(
        list_short_bookings(request, view.fleet), view.rivals, view.fleet, view.provisioner(view.pool).policy
    )


def check(
    builder: DecisionBuilder,
    requests: Sequence[Request],
    fleet: FleetView,
    provisioner: Provisioner,
    result: Granted | NoFit,
) -> QueueStatus | TooLarge | None:
    """Return None if the placer's result stands, and otherwise why the job waits."""
    turn = builder.view.turn
    if turn is None:
        return None
    charges = turn.charges(fleet)
    placed = result.placed
    charge = charges.of_placement(result.assignments) if isinstance(result, Granted) else None
    replaced = charges.of_claims(map(claim_of, builder.ended_allocations))
    inside = None if placed is None else placed.inside
    if placed is not None and placed.borrowed_until is not None:
        requests = [replace(request, end=placed.borrowed_until) for request in requests]
    if (start := builder.job.spec.start_date_time) is not None and start > builder.now:
        # Leave out the wait for the start time. It shrinks continuously, and the nomination would never settle.
        requests = [replace(request, start=start) for request in requests]
    policy = provisioner.policy
    preempt = partial(plan_preemption, requests, fleet, provisioner, turn)
    verdict = turn.check(
        requests,
        fleet,
        policy,
        fits=placed is not None,
        inside=inside,
        charge=charge,
        replaced=replaced,
        preempt=preempt,
    )
    if not isinstance(verdict, QueueStatus):
        return verdict
    if awaits_recall(requests, fleet, policy, turn):
        return QueueStatus(obstacle="the jobs that have borrowed from its reservation must stop first")
    if victims_of(verdict):
        return verdict
    if verdict.limit is not None:
        return updated(verdict, obstacle=describe_short_share(requests[0], fleet))
    index = fleet.index(requests[0].pool)
    if not (index.timed or index.irregular):
        return verdict
    with fleet.with_claims(turn.held_claims()):
        obstacle = find_obstacle(requests, fleet, policy)
    return verdict if obstacle is None else updated(verdict, obstacle=obstacle.text)


def preempt_for_slots(
    builder: DecisionBuilder, request: Request, wanted: int, fleet: FleetView, provisioner: Provisioner
) -> DecisionBuilder:
    """Nominate a running array for as many further slots as it can get by preemption. `fleet` has `held_claims`."""
    turn = builder.view.turn
    if turn is None or not turn.preemptible or _has_outgrown_its_terms(builder):
        return builder
    charges = turn.charges(fleet)

    @cache
    def nominate(slots: int) -> Nomination | None:
        requests = [replace(request, owner=f"{request.owner}{number}") for number in range(slots)]
        demand = charges.expected(requests)
        preempt = partial(plan_preemption, requests, fleet, provisioner, turn)
        if charges.is_whole and charges.exceeds(request, demand):
            return None
        return turn.nominate(requests, demand, fleet, preempt)

    if nominate(1) is None:
        return builder
    slots = min(wanted, MAX_PREEMPTING_SLOTS)
    if nominate(slots) is None:
        slots = bisect_left(range(1, slots), True, key=lambda count: nominate(count) is None)
    return _with_queue(builder, QueueStatus(nomination=nominate(slots)))


def _has_outgrown_its_terms(builder: DecisionBuilder) -> bool:
    """Return True if the job is still preemptible at an earlier priority, so that its victims would preempt it."""
    terms = builder.status.preemption
    return terms is not None and terms.exempt and builder.job.spec.priority > PREEMPTIBLE_PRIORITY


def find_victims(
    builder: DecisionBuilder, request: Request, fleet: FleetView, provisioner: Provisioner
) -> Nomination | None:
    """Return how a running job's next instance, which fits nowhere, could get a node by preemption.

    `fleet` must exclude the running instance.
    """
    if _has_outgrown_its_terms(builder) or limit_problem(builder, request, fleet, None):
        return None
    if builder.queues_every_attempt and builder.active_move is None:
        return None  # it would give up the victims' capacity together with its own
    return nominate_bypassing([request], fleet, provisioner, builder.view.turn)


def preempt_for_next_instance(builder: DecisionBuilder, nomination: Nomination) -> tuple[DecisionBuilder, str]:
    """Preempt the victims while the job keeps running. Also return a description of the wait."""
    status = QueueStatus(nomination=nomination)
    waiting = builder.waiting("Capacity", Ref("pool", builder.job.spec.pool))
    description = describe_held(nomination) + describe_victims(status)
    return _with_queue(waiting, status, "needs capacity for its next instance"), description


def keep_nomination(builder: DecisionBuilder) -> DecisionBuilder:
    """Hold the capacity that an update has freed until the new instance claims it, or the victims would return."""
    before = builder.job.status
    status = builder.status
    if status.queue is not None or before.phase not in ("running", "stopping") or not victims_of(before.queue):
        return builder
    is_stopping = status.phase == "stopping" and builder.job.spec.active and not (status.verdict or status.ended)
    is_close = status.deferred is not None and nature_of("job", status.deferred.reason) == "changing"
    if builder.active_move is not None or builder.job.deleting or not (is_stopping or is_close):
        return builder
    return builder.transition(queue_fields.report_queue, before.queue)


def if_preempting(status: QueueStatus | None) -> QueueStatus | None:
    """Return what remains of the queue status of an array that has slots."""
    return status if victims_of(status) else None


def limit_problem(
    builder: DecisionBuilder, request: Request, fleet: FleetView, result: Granted | NoFit | None
) -> str | None:
    """Return why a running job's next instance would exceed a limit of its project, or None.

    `fleet` must exclude the running instance.
    """
    turn = builder.view.turn
    allocation = builder.wanted_allocation
    if turn is None or allocation is None:
        return None
    charges = turn.charges(fleet)
    inside = result.placed.inside if isinstance(result, Granted) else None
    charge = charges.of_placement(result.assignments) if isinstance(result, Granted) else charges.expected([request])
    replaced = charges.of_claims([claim_of(allocation)])
    resource = turn.exceeded_limit(request, charge, fleet, inside=inside, replaced=replaced)
    return None if resource is None else describe_limit(turn.project, resource, turn.limits[resource])


def is_slot_over_limit(builder: DecisionBuilder, granted: Granted, fleet: FleetView) -> bool:
    """Return True if a further slot of a personal project's array costs too much where it was placed."""
    turn = builder.view.turn
    if turn is None or not turn.contender.is_charged_whole:
        return False
    charge = turn.charges(fleet).of_placement(granted.assignments)
    return turn.exceeded_limit(granted.request, charge, fleet, inside=granted.placed.inside) is not None


def report(builder: DecisionBuilder, status: QueueStatus) -> DecisionBuilder:
    """Report that the pending job is queued. A retry that finds nothing new writes nothing."""
    turn = builder.view.turn
    assert turn is not None
    if builder.job.status.queue is None or builder.status.planned_at is None:
        event = Event("JobUpdated", f"is queued in pool {builder.job.spec.pool}")
        builder = builder.transition(queue_fields.record_failed_attempt, builder.now).adding(events=(event,))
    ready = _ready_in_queue(builder, status, describe_queued(status, turn.project, turn.limits))
    return _with_queue(builder, status).transition(restart_fields.end_delay).report(ready, needs_capacity=True)


def _ready_in_queue(builder: DecisionBuilder, status: QueueStatus, wait: str) -> Condition:
    """A job that nodes have rejected keeps its place, but is a problem unless another node is known to become free.

    So is a job that would start only after its own end.
    """
    end = builder.job.spec.end_date_time
    start = None if status.nomination is None else status.nomination.start
    if start is not None and end is not None and start >= end:
        return condition("Ready", False, "NoFit", f"is queued beyond its endDateTime, {rfc3339(end)}: {wait}")
    refusals = describe_refusals(known_refusals(builder.status, builder.now))
    if not refusals:
        return condition("Ready", False, QUEUED, f"is queued: {wait}")
    if start is not None or status.limit is not None or victims_of(status):
        return condition("Ready", False, QUEUED, f"is queued: {wait}; rejected: {refusals}")
    return condition("Ready", False, "NoFit", f"is waiting for a node: {refusals}; it is queued for the others: {wait}")


def _with_queue(builder: DecisionBuilder, status: QueueStatus, state: str = "is queued") -> DecisionBuilder:
    """Store the queue status, and enqueue its victims. New victims get an event."""
    turn = builder.view.turn
    builder = builder.transition(queue_fields.report_queue, status)
    if turn is None or not (victims := victims_of(status)):
        return builder
    claims = filter(None, map(builder.view.fleet.claim, victims))
    is_new = not victims.keys() <= turn.contender.victims.keys()
    events = [Event("JobUpdated", state + describe_victims(status))] if is_new else []
    return builder.adding(enqueue=(turn.preemptible[claim.owner].ref for claim in claims), events=events)
