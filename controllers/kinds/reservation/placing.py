"""Finds capacity for a reservation that has none, has changed, or has to move."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from rmctl.controllers.fleet.changes import Absorb, Amend, AwaitOffer, LedgerChange, Preempt, Reserve
from rmctl.controllers.kinds.reservation import (
    bookings,
    extension,
    holders,
    preemption,
    queueing,
    reports,
)
from rmctl.controllers.kinds.reservation.placers import (
    PLACERS,
    Inline,
    Outcome,
    Pending,
    Placed,
    Placer,
    PlacerContext,
    rebook_in_place,
)
from rmctl.controllers.kinds.reservation.preemption import (
    PreemptionPlan,
    format_names,
)
from rmctl.controllers.kinds.reservation.reports import RETRY_SECONDS
from rmctl.controllers.kinds.reservation.view import ReservationView
from rmctl.controllers.messages import missing_pool
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.scheduling.placement_requests import reservation_request
from rmctl.placement.gang import member_request
from rmctl.placement.nomination import next_free_start
from rmctl.placement.result import after_lost_races
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.reservation import (
    Reservation,
)
from rmctl.resources.records.event import Event


def place(resource: Reservation, view: ReservationView, facts: Facts, now: float) -> Decision:
    if view.pool is None:
        return reports.wait(resource, view, now, "NoPool", missing_pool(resource.spec.pool, "reservation"))
    if facts.conflicts:
        message = after_lost_races(facts.conflicts, list(facts.excluded.values())[-1])
        return replace(reports.wait(resource, view, now, "NoFit", message), requeue_after=0.0)
    policy = bookings.policy_for(view.pool, view.scheduling)
    preemption_plan: PreemptionPlan | None = None
    notes = ""
    placements = (
        () if view.lost or view.extending else bookings.current_placements(resource, view.allocations, view.fleet)
    )
    excluded = {**dict.fromkeys(view.lost, "unreachable"), **facts.excluded}
    with view.fleet.without(_own_allocations(resource, view)) as fleet:
        backlog = _queue_with(resource, view)
        context = PlacerContext(fleet, policy, now, facts.seed, excluded, backlog, view.scheduling)
        placer = PLACERS[Inline.id if resource.spec.preempts or view.turn else view.scheduling.placer]
        with fleet.with_claims(queueing.held_claims(resource, view.turn, view.allocations)):
            outcome = rebook_in_place(resource, placements, context) or _find_place(resource, view, placer, context)
            if isinstance(outcome, Pending):
                find_place = partial(_find_place, resource, view, placer)
                preemption_plan = preemption.plan_preemption(resource, context, view.occupied, find_place)
                if preemption_plan is None:
                    notes = preemption.protection_clause(resource, context, view.occupied, find_place)
                    notes += _next_window_clause(resource, view, context)
        placed = outcome if preemption_plan is None else preemption_plan.placed
        booking = placed.allocations if isinstance(placed, Placed) else ()
        with fleet.without([each.before.id for each in placed.ledger_changes if isinstance(each, Amend)]):
            verdict = queueing.check(resource, view.turn, fleet, policy, booking=booking, current=view.allocations)
    if verdict is not None:
        if isinstance(outcome, Pending) and not booking and resource.spec.for_project:
            notes = f"; {outcome.reason}{notes}"
        return reports.wait_in_queue(resource, view, now, verdict, notes)
    if booking and view.outranked:
        return Decision(changes=(AwaitOffer(resource.spec.pool),), requeue_after=RETRY_SECONDS, postponed=True)
    match outcome:
        case Pending() if preemption_plan is not None and all(victim.agreed for victim in preemption_plan.victims):
            return _take_over(resource, _after(view, preemption_plan.placed), preemption_plan, now)
        case Pending(reason=reason):
            victims = () if preemption_plan is None else preemption_plan.victims
            message = bookings.unschedulable_message(reason, policy) + notes
            waiting = reports.wait(resource, view, now, "NoFit", message, victims)
            return replace(waiting, ledger_changes=outcome.ledger_changes, enqueue=(*outcome.wake, *waiting.enqueue))
        case Placed(allocations=allocations):
            return _book(view, outcome, reports.report_booking(resource, _after(view, outcome), allocations, now))


def follow_holder(resource: Reservation, view: ReservationView, facts: Facts, now: float) -> Decision | None:
    """Move members to the holder's jobs, and off draining nodes ahead of the jobs that can follow them.

    Returns None if the booking does not need to change, or cannot change yet. Nothing is preempted for this.
    """
    residents, members = view.holder.residents, view.allocations
    if view.holder.is_waiting:
        residents = [each for each in residents if each.allocation.inside == resource.uid]
    if not (residents or bookings.nodes_to_leave(members, view.fleet, now)):
        return None
    if view.pool is None or facts.conflicts:
        return None
    if resource.awaits_jobs and preemption.stopping_jobs(resource, members, view.fleet, now):
        return None
    policy = bookings.policy_for(view.pool, view.scheduling)
    leaving = [each for each in residents if each.is_leaving]
    with view.fleet.without(_own_allocations(resource, view)) as fleet:
        context = PlacerContext(fleet, policy, now, facts.seed, facts.excluded, [resource], view.scheduling)
        placed = holders.book_around(resource, [each for each in residents if not each.is_leaving], members, context)
        inside = [each for each in leaving if each.allocation.inside == resource.uid]
        if placed is not None and inside and not holders.can_follow(inside, placed, context):
            placed = holders.book_around(resource, residents, members, context)
    if placed is None or not placed.ledger_changes:
        return None
    return _book(view, placed, reports.report_booking(resource, _after(view, placed), placed.allocations, now))


def _after(view: ReservationView, placed: Placed) -> ReservationView:
    """Return the view with the holder's jobs that the placement adopts."""
    adopted = {change.after.id: change.after for change in placed.ledger_changes if isinstance(change, Amend)}
    residents = [
        each._replace(allocation=adopted.get(each.allocation.id, each.allocation)) for each in view.holder.residents
    ]
    return replace(view, holder=view.holder._replace(residents=residents))


def _find_place(resource: Reservation, view: ReservationView, placer: Placer, context: PlacerContext) -> Outcome:
    """An extension takes the reservation elsewhere only if no job is using it."""
    if view.extending is None:
        return _find_new_place(resource, view, placer, context)
    extended = extension.extend(resource, view.extending, view.holder.residents, context)
    if isinstance(extended, Placed) or view.extending.jobs:
        return extended
    elsewhere = _find_new_place(resource, view, Inline(), context)
    return elsewhere if isinstance(elsewhere, Placed) else extended


def _find_new_place(resource: Reservation, view: ReservationView, placer: Placer, context: PlacerContext) -> Outcome:
    """Book around the holder's running jobs, unless one of its other jobs still needs capacity, and there is some."""
    residents = [each for each in view.holder.residents if not each.is_leaving]
    inside = [each for each in residents if each.allocation.inside == resource.uid]
    intact = []
    if inside and bookings.match_spec(resource, view.allocations) and not reports.is_displaced(resource, view):
        intact = [each for each in view.allocations if not bookings.is_damaged([each], context.fleet, view.lost)]
    first = inside if view.holder.is_waiting else residents
    outcome = (
        holders.book_around(resource, first, intact, context)
        or rebook_in_place(resource, bookings.abutting_placements(resource, context.fleet, context.now), context)
        or placer.place(resource, context)
    )
    if isinstance(outcome, Pending) and view.holder.is_waiting:
        return holders.book_around(resource, residents, intact, context) or outcome
    return outcome


def _own_allocations(resource: Reservation, view: ReservationView) -> tuple[str, ...]:
    booked = (allocation.id for allocation in view.allocations)
    return (*booked, *bookings.allocations_inside(resource, view.allocations, view.fleet))


def _next_window_clause(resource: Reservation, view: ReservationView, context: PlacerContext) -> str:
    request = reservation_request(resource, context.now)
    if bookings.is_damaged(view.allocations, context.fleet, view.lost):
        return ""
    if request.end is None or view.extending or (request.at_once and resource.spec.duration_seconds is None):
        return ""
    members = [member_request(request, number) for number in range(resource.spec.size)]
    with context.fleet.without([each.id for job in view.occupied.jobs for each in job]) as fleet:
        start = next_free_start(members, fleet, context.policy)
    return "" if start is None else f"; the next free window starts at {rfc3339(math.ceil(start))}"


def _queue_with(resource: Reservation, view: ReservationView) -> list[Reservation]:
    """Return the pool's pending reservations, using the version of this reservation that is being reconciled."""
    return [resource if queued.uid == resource.uid else queued for queued in view.backlog]


def _book(view: ReservationView, placed: Placed, booking: Decision, victims: Sequence[str] = ()) -> Decision:
    nodes = bookings.node_names(placed.allocations)
    message = f"booked on {nodes}" + (f"; preempting {format_names(victims)}" if victims else "")
    event = Event("PlacementDecision", message, payload={"outcome": "placed", "nodes": nodes})
    new = {change.allocation.id for change in placed.ledger_changes if isinstance(change, Reserve)}
    replaced = [each for each in view.allocations if each.id in new or each not in placed.allocations]
    ledger_changes: tuple[LedgerChange, ...] = (*bookings.releases(replaced), *placed.ledger_changes)
    if view.holder.residents:  # a changed booking may have capacity for more of them
        booking = replace(booking, requeue_after=0.0)
    return replace(
        booking, ledger_changes=ledger_changes, events=(event,) if new else (), enqueue=(*placed.wake, *booking.enqueue)
    )


def _take_over(resource: Reservation, view: ReservationView, preemption_plan: PreemptionPlan, now: float) -> Decision:
    """Book the reservation on the capacity of the reservations and jobs that it preempts.

    The ledger applies claims in order, so the preemptions are listed before the new booking.
    """
    names = reports.victim_names(resource, preemption_plan.victims)
    allocations = preemption_plan.placed.allocations
    start = allocations[0].starts_at
    at = None if start is None or start <= now else start
    stopping = (*preemption_plan.leaving, *(loan.after.id for loan in preemption_plan.loans if loan.after.inside))
    waiting = reports.report_stopping(resource, view, allocations, now, stopping, names) if stopping else None
    booking = _book(
        view, preemption_plan.placed, waiting or reports.report_booking(resource, view, allocations, now), names
    )
    preempted = tuple(Preempt(victim.ref, at) for victim in preemption_plan.victims)
    absorbed = (Absorb(preemption_plan.leaving),) if preemption_plan.leaving else ()
    return replace(booking, ledger_changes=(*preempted, *absorbed, *preemption_plan.loans, *booking.ledger_changes))
