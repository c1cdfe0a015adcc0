"""Reconciles a reservation: books devices and capacity, waits if they are unavailable, and frees them on expiry."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from rmctl.controllers.fleet.changes import Absorb, Amend, AwaitOffer, LedgerChange, Preempt, Release, Reserve
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.reservation import (
    availability,
    bookings,
    extension,
    holders,
    idle_cost,
    preemption,
    queueing,
)
from rmctl.controllers.kinds.reservation.holders import NO_HOLDER, Holder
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
    NOTHING_OCCUPIED,
    Occupied,
    Preemptible,
    PreemptionPlan,
    format_names,
)
from rmctl.controllers.messages import counted, missing_pool
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.runtime.watches import Hooks, Watches
from rmctl.controllers.scheduling.placement_requests import reservation_request
from rmctl.controllers.scheduling.queue_messages import describe_limit, describe_queued
from rmctl.controllers.scheduling.settings import DEFAULT_SCHEDULING, Scheduling
from rmctl.controllers.scheduling.turn import TooLarge, Turn
from rmctl.placement import FleetView
from rmctl.placement.gang import member_request
from rmctl.placement.nomination import next_free_start
from rmctl.placement.result import after_lost_races
from rmctl.resources import conditions
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.instants import earliest, rfc3339
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.pool_queue import QueueStatus
from rmctl.resources.kinds.reservation import (
    RESERVATION_FINALIZER,
    Reservation,
    ReservationStatus,
    name_within,
    ref_within,
)
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.reasons import QUEUED, Reason
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.event import Event
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx

ENDED = "has ended"
RETRY_SECONDS = 30.0
"""Retry interval for an unschedulable reservation, in case no event enqueues it."""
APART_RETRY_SECONDS = 10.0
"""Retry interval while the holder claims capacity elsewhere. Freed capacity does not enqueue a booked reservation."""


@dataclass(frozen=True)
class ReservationView:
    """The state that a reservation reconcile reads."""

    pool: Pool | None = None
    allocations: Sequence[Allocation] = ()
    fleet: FleetView = field(default_factory=FleetView)
    lost: Collection[str] = ()
    """The lost nodes on which the reservation has allocations."""
    occupied: Occupied = NOTHING_OCCUPIED
    """The capacity that this reservation may preempt."""
    preemption_requests: Sequence[str] = ()
    """Higher-priority reservations that are asking to preempt this reservation."""
    scheduling: Scheduling = DEFAULT_SCHEDULING
    backlog: Sequence[Reservation] = ()
    """The pool's pending reservations, oldest first."""
    jobs: Sequence[Ref] = ()
    """The jobs that may use the reservation, are running in it, or may be borrowing from it."""
    instances: Sequence[Node] = ()
    holder: Holder = NO_HOLDER
    holder_priority: int = 0
    loans: Sequence[availability.Loan] = ()
    extending: extension.Extension | None = None
    turn: Turn | None = None
    """The reservation's standing in its pool's queue. None if the pool has no `queue`."""
    outranked: bool = False
    """The pool has a `queue`, and an entry ahead of this one may fit."""


def _on_drained_node(tx: Tx, drain: Drain) -> list[Ref]:
    """Return the reservations that are booked on the draining node, or have a job there.

    They are reconciled right away, so that they are rebooked before the drain chooses new nodes for their jobs.
    """
    return _on_node(tx, drain.spec.node)


def _on_node(tx: Tx, node: str) -> list[Ref]:
    allocations = ledger.list_allocations(tx, node=node)
    uids = dict.fromkeys(filter(None, (allocation.reservation for allocation in allocations)))
    return [reservation.ref for uid in uids if (reservation := resources.by_uid(tx, uid)) is not None]


def _has_new_obstacles(before: Drain, after: Drain) -> bool:
    old, new = ([(job.job_id, job.obstacle) for job in each.status.jobs if job.obstacle] for each in (before, after))
    return old != new or before.is_active != after.is_active


def _has_new_restrictions(before: Node, after: Node) -> bool:
    return (before.status.no_schedule, before.status.drain_at) != (after.status.no_schedule, after.status.drain_at)


def _release_allocations(tx: Tx, reservation: Reservation) -> None:
    for allocation in ledger.list_allocations(tx, uid=reservation.uid):
        ledger.release(tx, allocation.id)


class ReservationController:
    kind = "reservation"
    watches = (
        Watches(Drain, _on_drained_node, on=("spec",)),
        Watches(Drain, _on_drained_node, on=("status",), when=_has_new_obstacles),
        Watches(Node, lambda tx, node: _on_node(tx, node.name), on=("status",), when=_has_new_restrictions),
    )
    hooks = Hooks(removal=_release_allocations)

    def observe(self, resource: Reservation, reader: FleetReader) -> ReservationView:
        allocations = tuple(reader.allocations(uid=resource.uid))
        turn = reader.turn(resource)
        return ReservationView(
            turn=turn,
            outranked=turn is not None and reader.is_outranked(resource),
            pool=reader.by_name(Pool, resource.spec.pool),
            instances=idle_cost.observe(resource, reader),
            allocations=allocations,
            lost=bookings.lost_nodes(reader, allocations),
            fleet=reader.fleet(),
            scheduling=reader.scheduling(),
            backlog=reader.pending_reservations(resource.spec.pool, resource.ref),
            occupied=preemption.displaceable(reader, resource),
            loans=availability.observe_loans(reader, allocations),
            extending=extension.observe(reader, resource, allocations),
            preemption_requests=preemption.preempting(reader, resource) if allocations else (),
            jobs=bookings.jobs_of(reader, resource, allocations),
            holder=holders.observe(reader, resource),
            holder_priority=bookings.holder_priority(reader, resource),
        )

    def decide(self, resource: Reservation, view: ReservationView, facts: Facts) -> Decision:
        decision = idle_cost.report(resource, view.instances, self._decide(resource, view, facts))
        return _notify_related(resource, view, _with_availability(resource, view, decision, facts.now))

    def _decide(self, resource: Reservation, view: ReservationView, facts: Facts) -> Decision:
        """Keep the current booking if it is intact and matches the spec. Otherwise, rebook or wait for capacity.

        The old booking is not released until a new one replaces it, even if one of its nodes or devices has failed.
        """
        now = facts.now
        status = resource.status
        if resource.deleting:
            released = updated(status, phase="released", allocations=(), victims=())
            return Decision(released, finalizers=(), ledger_changes=_release(view.allocations))
        current = status.booked_generation == resource.generation or _match_spec(resource, view.allocations)
        current = current and bookings.has_full_duration(resource, view.allocations)
        if view.allocations and _has_ended(view.allocations, now):
            if current:
                return _expire(resource, view, ENDED)
            decision = self._decide(resource, replace(view, allocations=()), facts)
            return replace(decision, ledger_changes=(*_release(view.allocations), *decision.ledger_changes))
        if view.allocations and current and not bookings.is_damaged(view.allocations, view.fleet, view.lost):
            moved = _follow_holder(resource, view, facts, now)
            return moved or _report_booking(resource, view, view.allocations, now)
        if status.phase == "expired" and current:
            ready, before = (conditions.find(status.conditions, type_) for type_ in ("Ready", "Booked"))
            message = ENDED if before is None else before.message
            return _expire(resource, view, message, booked=ready is None or ready.status == "True")
        _, end = resource.window(now)
        if end is not None and end <= now:
            booked = bool(view.allocations)
            preempted = "" if booked else _preempted(resource, view)
            message = ENDED if booked else f"{bookings.TOO_LATE}{preempted and f', after {preempted} preempted it'}"
            return _expire(resource, view, message, booked=booked)
        return _place(resource, view, facts, now)


def _with_availability(resource: Reservation, view: ReservationView, decision: Decision, now: float) -> Decision:
    if view.pool is None or not (resource.spec.for_project or view.holder.queued or view.loans):
        return decision
    if decision.ledger_changes:  # the fleet view does not have the new booking yet
        return replace(decision, requeue_after=0.0)
    context = PlacerContext(view.fleet, bookings.policy_for(view.pool, view.scheduling), now)
    return availability.report(resource, view.holder.queued, view.loans, context, decision)


def _follow_holder(resource: Reservation, view: ReservationView, facts: Facts, now: float) -> Decision | None:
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
    return _book(view, placed, _report_booking(resource, _after(view, placed), placed.allocations, now))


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
    extended = extension.extend(resource, view.extending, context)
    if isinstance(extended, Placed) or view.extending.jobs:
        return extended
    elsewhere = _find_new_place(resource, view, Inline(), context)
    return elsewhere if isinstance(elsewhere, Placed) else extended


def _find_new_place(resource: Reservation, view: ReservationView, placer: Placer, context: PlacerContext) -> Outcome:
    """Book around the holder's running jobs, unless one of its other jobs still needs capacity, and there is some."""
    residents = [each for each in view.holder.residents if not each.is_leaving]
    inside = [each for each in residents if each.allocation.inside == resource.uid]
    intact = []
    if inside and _match_spec(resource, view.allocations) and not _is_displaced(resource, view):
        intact = [each for each in view.allocations if not bookings.is_damaged([each], context.fleet, view.lost)]
    first = inside if view.holder.is_waiting else residents
    outcome = holders.book_around(resource, first, intact, context) or placer.place(resource, context)
    if isinstance(outcome, Pending) and view.holder.is_waiting:
        return holders.book_around(resource, residents, intact, context) or outcome
    return outcome


def _own_allocations(resource: Reservation, view: ReservationView) -> tuple[str, ...]:
    booked = (allocation.id for allocation in view.allocations)
    return (*booked, *bookings.allocations_inside(resource, view.allocations, view.fleet))


def _place(resource: Reservation, view: ReservationView, facts: Facts, now: float) -> Decision:
    if view.pool is None:
        return _wait(resource, view, now, "NoPool", missing_pool(resource.spec.pool, "reservation"))
    if facts.conflicts:
        message = after_lost_races(facts.conflicts, list(facts.excluded.values())[-1])
        return replace(_wait(resource, view, now, "NoFit", message), requeue_after=0.0)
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
        return _wait_in_queue(resource, view, now, verdict, notes)
    if booking and view.outranked:
        return Decision(changes=(AwaitOffer(resource.spec.pool),), requeue_after=RETRY_SECONDS, postponed=True)
    match outcome:
        case Pending() if preemption_plan is not None and all(victim.agreed for victim in preemption_plan.victims):
            return _take_over(resource, _after(view, preemption_plan.placed), preemption_plan, now)
        case Pending(reason=reason):
            victims = () if preemption_plan is None else preemption_plan.victims
            message = bookings.unschedulable_message(reason, policy) + notes
            waiting = _wait(resource, view, now, "NoFit", message, victims)
            return replace(waiting, ledger_changes=outcome.ledger_changes, enqueue=(*outcome.wake, *waiting.enqueue))
        case Placed(allocations=allocations):
            return _book(view, outcome, _report_booking(resource, _after(view, outcome), allocations, now))


def _next_window_clause(resource: Reservation, view: ReservationView, context: PlacerContext) -> str:
    request = reservation_request(resource, context.now)
    if request.end is None or view.extending or (request.at_once and resource.spec.duration_seconds is None):
        return ""
    members = [member_request(request, number) for number in range(resource.spec.size)]
    with context.fleet.without([each.id for job in view.occupied.jobs for each in job]) as fleet:
        start = next_free_start(members, fleet, context.policy)
    return "" if start is None else f"; the next free window starts at {rfc3339(math.ceil(start))}"


def _wait_in_queue(
    resource: Reservation, view: ReservationView, now: float, verdict: QueueStatus | TooLarge, notes: str
) -> Decision:
    """Report that the reservation is queued, or is blocked by a limit. One that has a booking is never queued."""
    turn = view.turn
    assert turn is not None
    if isinstance(verdict, TooLarge):
        return _wait(resource, view, now, "ProjectLimit", verdict.message)
    if view.allocations and verdict.limit is not None:
        message = describe_limit(turn.project, verdict.limit, turn.limits[verdict.limit])
        return _wait(resource, view, now, "ProjectLimit", message)
    message = describe_queued(verdict, turn.project, turn.limits) + notes
    waiting = _wait(resource, view, now, "NoFit", message)
    assert isinstance(waiting.status, ReservationStatus)
    queued = (
        condition(
            "Ready", False, QUEUED, f"is queued: {message}{_describe_outsiders(resource, view, view.allocations, now)}"
        ),
        condition("Booked", False, QUEUED, message),
        *filter(None, [conditions.find(waiting.status.conditions, "Preempted")]),
    )
    return replace(waiting, status=updated(waiting.status, conditions=queued, queue=verdict), events=())


def _queue_with(resource: Reservation, view: ReservationView) -> list[Reservation]:
    """Return the pool's pending reservations, using the version of this reservation that is being reconciled."""
    return [resource if queued.uid == resource.uid else queued for queued in view.backlog]


def _book(view: ReservationView, placed: Placed, booking: Decision, victims: Sequence[str] = ()) -> Decision:
    nodes = _nodes(placed.allocations)
    message = f"booked on {nodes}" + (f"; preempting {format_names(victims)}" if victims else "")
    event = Event("PlacementDecision", message, payload={"outcome": "placed", "nodes": nodes})
    new = {change.allocation.id for change in placed.ledger_changes if isinstance(change, Reserve)}
    replaced = [each for each in view.allocations if each.id in new or each not in placed.allocations]
    ledger_changes: tuple[LedgerChange, ...] = (*_release(replaced), *placed.ledger_changes)
    if view.holder.residents:  # a changed booking may have capacity for more of them
        booking = replace(booking, requeue_after=0.0)
    return replace(
        booking, ledger_changes=ledger_changes, events=(event,) if new else (), enqueue=(*placed.wake, *booking.enqueue)
    )


def _take_over(resource: Reservation, view: ReservationView, preemption_plan: PreemptionPlan, now: float) -> Decision:
    """Book the reservation on the capacity of the reservations and jobs that it preempts.

    The ledger applies claims in order, so the preemptions are listed before the new booking.
    """
    names = _names(resource, preemption_plan.victims)
    allocations = preemption_plan.placed.allocations
    start = allocations[0].starts_at
    at = None if start is None or start <= now else start
    stopping = (*preemption_plan.leaving, *(loan.after.id for loan in preemption_plan.loans if loan.after.inside))
    waiting = _report_stopping(resource, view, allocations, now, stopping, names) if stopping else None
    booking = _book(view, preemption_plan.placed, waiting or _report_booking(resource, view, allocations, now), names)
    preempted = tuple(Preempt(victim.ref, at) for victim in preemption_plan.victims)
    absorbed = (Absorb(preemption_plan.leaving),) if preemption_plan.leaving else ()
    return replace(booking, ledger_changes=(*preempted, *absorbed, *preemption_plan.loans, *booking.ledger_changes))


def _report_stopping(
    resource: Reservation,
    view: ReservationView,
    allocations: Sequence[Allocation],
    now: float,
    jobs: Sequence[str],
    victims: Sequence[str],
) -> Decision:
    """Report that the reservation is booked, but is waiting for preempted jobs to stop.

    The reservation is reconciled again when the last of those jobs has stopped. A project's reservation lends
    from this commit on, so that a job that could borrow its capacity back renews its loan instead of stopping.
    """
    nodes = _nodes(allocations)
    end = allocations[0].ends_at
    owners = f" of {format_names(victims)}" if victims else ""
    stopping = f"{counted(len(jobs), 'job')}{owners} must stop"
    details = preemption.stopping_clause(resource, jobs, view.fleet)
    status = _status(
        resource,
        condition("Ready", False, "Preempting", f"is taking over capacity on {nodes}: {stopping} first{details}"),
        condition("Booked", False, "Preempting", f"{stopping} on {nodes} first"),
        phase="pending",
        allocations=tuple(map(bookings.held_amounts, allocations)),
        start=allocations[0].starts_at,
        end=end,
        victims=tuple(victims),
        booked_generation=resource.generation,
    )
    decision = Decision(
        status,
        finalizers=tuple(dict.fromkeys((*resource.finalizers, RESERVATION_FINALIZER))),
        requeue_after=RETRY_SECONDS if end is None else max(min(end - now, RETRY_SECONDS), 0.0),
    )
    return decision if victims else availability.lending(resource, decision)


def _report_booking(
    resource: Reservation, view: ReservationView, allocations: Sequence[Allocation], now: float
) -> Decision:
    """Report that the reservation is booked or active.

    Its jobs are enqueued when it becomes active, and again if it is rebooked after a spec change.
    """
    start, end = allocations[0].starts_at, allocations[0].ends_at
    started = start is None or start <= now
    nodes = _nodes(allocations)
    until = "" if end is None else f" until {rfc3339(end)}"
    asked_by = tuple(view.preemption_requests) if allocations is view.allocations else ()
    if asked_by:
        until += f"{until and ', or'} until it yields to {format_names(asked_by)}"
    if resource.awaits_jobs:
        jobs = preemption.stopping_jobs(resource, allocations, view.fleet, now)
        if jobs:
            return _report_stopping(resource, view, allocations, now, jobs, resource.status.victims)
    drained = bookings.nodes_to_leave(allocations, view.fleet, now)
    closures = (bookings.describe_closure(each, view.fleet.node(each.node)) for each in allocations)
    staying = (each.allocation.node for each in view.holder.residents if not each.is_leaving)
    if shared := sorted(set(staying).intersection(drained)):
        until += f"; it stays on {', '.join(shared)} until its jobs can leave"
    elif closure := next(filter(None, closures), None):
        until += f"; no other node fits, and {closure}" if drained else f"; {closure}"
    if apart := _describe_outsiders(resource, view, allocations, now):
        why = "is kept for its jobs that have no node yet" if view.holder.is_waiting else "cannot be booked around it"
        until += f"{apart}, which {why}"
    if started:
        ready = condition("Ready", True, "Active", f"is active on {nodes}{until}")
    else:
        assert start is not None
        ready = condition("Ready", False, "NotYet", f"is booked on {nodes} from {rfc3339(start)}{until}")
    status = _status(
        resource,
        ready,
        condition("Booked", True, "Guaranteed", nodes),
        condition("Unschedulable", False, "Placed", nodes),
        phase="active" if started else "booked",
        allocations=tuple(map(bookings.held_amounts, allocations)),
        start=start,
        end=end,
        preempted_by=asked_by,
        booked_generation=resource.generation,
    )
    next_change = end if started else start
    is_apart = apart or any(each.is_leaving for each in view.holder.residents)  # a leaving job may stay after all
    if drained or is_apart:  # capacity may become free elsewhere
        next_change = earliest((next_change, now + (APART_RETRY_SECONDS if is_apart else RETRY_SECONDS)))
    reported = resource.status.phase == "active" and resource.status.booked_generation == resource.generation
    return Decision(
        status,
        enqueue=tuple(view.jobs) if started and not reported else (),
        finalizers=tuple(dict.fromkeys((*resource.finalizers, RESERVATION_FINALIZER))),
        requeue_after=None if next_change is None else max(next_change - now, 0.0),
    )


def _describe_outsiders(resource: Reservation, view: ReservationView, members: Sequence[Allocation], now: float) -> str:
    outsiders = holders.describe_outsiders(resource, view.holder, members, now)
    return "" if outsiders is None else f"; {outsiders}"


def _wait(
    resource: Reservation,
    view: ReservationView,
    now: float,
    reason: Reason,
    message: str,
    victims: Sequence[Preemptible] = (),
) -> Decision:
    """Report that the reservation is waiting for capacity, and keep any booking that it already has.

    `victims` are the reservations that it wants to preempt. Those that have not agreed yet are enqueued.
    """
    start, end = resource.window(now)
    since = resource.status.waiting_since
    newly_waiting = since is None
    names = _names(resource, victims)
    ready = False
    if names:
        message += f"; preempting {format_names(names)}"
    preempted_by = _preempted(resource, view)
    preempted = preempted_by and f"was preempted by {preempted_by} and "
    ready_message = f"{preempted}is waiting for capacity: {message}"
    nodes, booked_until = _current_booking(view)
    intact = bool(view.allocations) and not bookings.is_damaged(view.allocations, view.fleet, view.lost)
    if intact:
        until = "" if booked_until is None else f" until {rfc3339(booked_until)}"
        ready = bool(preempted_by) and resource.status.phase == "active"
        if ready:
            handover = f"then yields to {preempted_by}"
            ready_message = f"is active on {nodes}{until}, {handover}; no other capacity is available yet: {message}"
        else:
            ready_message += f"; keeping its booking on {nodes}{until}"
    status = _status(
        resource,
        condition(
            "Ready",
            ready,
            "Active" if ready else "NoFit",
            ready_message + _describe_outsiders(resource, view, view.allocations, now),
        ),
        condition("Booked", intact, "Guaranteed" if intact else "NoFit", nodes if intact else message),
        condition("Unschedulable", True, reason, message),
        *(
            [condition("Preempted", True, "StrongerReservation", f"preempted by {preempted_by}")]
            if preempted_by
            else ()
        ),
        phase=_phase_while_booked(resource, now) if view.allocations else "pending",
        allocations=tuple(map(bookings.held_amounts, view.allocations)),
        start=resource.active_since,
        end=resource.status.end if view.allocations else None,
        victims=names,
        preempted_by=_preemptors(resource, view),
        starts_at=start if names else None,
        booked_generation=resource.status.booked_generation,
        waiting_since=now if newly_waiting else since,
        priority=view.holder_priority,
    )
    payload = {"outcome": "unschedulable", "sentence": message}
    event = Event("PlacementFailed", f"is unschedulable: {message}", "Warning", payload)
    due = [now + RETRY_SECONDS, *(at for at in (end, booked_until) if at is not None)]
    finalizers = (*resource.finalizers, RESERVATION_FINALIZER) if names else resource.finalizers
    return Decision(
        status,
        events=(event,) if newly_waiting else (),
        enqueue=tuple(victim.ref for victim in victims if not victim.agreed),
        finalizers=tuple(dict.fromkeys(finalizers)),
        requeue_after=max(min(due) - now, 0.0),
    )


def _names(resource: Reservation, victims: Sequence[Preemptible]) -> tuple[str, ...]:
    return tuple(name_within(resource.project, victim.ref) for victim in victims)


def _phase_while_booked(resource: Reservation, now: float) -> str:
    if resource.status.phase != "pending":
        return resource.status.phase
    return "active" if (resource.status.start or now) <= now else "booked"


def _is_displaced(resource: Reservation, view: ReservationView) -> bool:
    """Return True if the reservation has lost its booking, or will lose it before its end time."""
    return not view.allocations or not bookings.has_full_duration(resource, view.allocations)


def _preemptors(resource: Reservation, view: ReservationView) -> tuple[str, ...]:
    """Return the names of the reservations that are asking to preempt this reservation.

    Those that preempted it earlier are included too, until it is booked for its full duration again.
    """
    before = resource.status.preempted_by if _is_displaced(resource, view) else ()
    return tuple(dict.fromkeys((*before, *(view.preemption_requests if view.allocations else ()))))


def _preempted(resource: Reservation, view: ReservationView) -> str:
    """Format the names of the reservations that preempted this reservation. Returns "" if it was not preempted."""
    preemptors = _preemptors(resource, view) if _is_displaced(resource, view) else ()
    return format_names(preemptors) if preemptors else ""


def _notify_related(resource: Reservation, view: ReservationView, decision: Decision) -> Decision:
    """Extend the decision to notify the jobs of a changed booking, and the reservations involved in a preemption.

    This enqueues each reservation that this one has just agreed to yield to, and each one that it no longer wants to
    preempt. It also adds a Preempted event if this reservation has just been preempted.
    """
    status = decision.status
    if not isinstance(status, ReservationStatus):  # it is waiting for its turn
        return decision
    agreed = set(status.preempted_by) - set(resource.status.preempted_by)
    former_victims = set(resource.status.victims) - set(status.victims)
    wake = tuple(ref_within(resource.project, name) for name in sorted(agreed | former_victims))
    wake += tuple(view.jobs) if decision.ledger_changes else ()
    preempted_by = "" if resource.deleting else _preempted(resource, view)
    is_recorded = conditions.find(resource.status.conditions, "Preempted") is not None
    events = (
        (Event("Preempted", f"preempted by {preempted_by}", "Warning"),) if preempted_by and not is_recorded else ()
    )
    return replace(
        decision, enqueue=tuple(dict.fromkeys((*decision.enqueue, *wake))), events=(*events, *decision.events)
    )


def _nodes(allocations: Sequence[Allocation]) -> str:
    return ", ".join(dict.fromkeys(allocation.node for allocation in allocations))


def _current_booking(view: ReservationView) -> tuple[str, float | None]:
    """Return the current booking's nodes and end time."""
    return _nodes(view.allocations), view.allocations[0].ends_at if view.allocations else None


def _expire(resource: Reservation, view: ReservationView, message: str, *, booked: bool = True) -> Decision:
    status = _status(
        resource,
        condition("Ready", booked, "Expired", message),
        condition("Booked", False, "NoFit", message),
        phase="expired",
        start=resource.status.start,
        end=resource.status.end,
        booked_generation=resource.generation,
    )
    finalizers = tuple(name for name in resource.finalizers if name != RESERVATION_FINALIZER)
    return Decision(status, finalizers=finalizers, ledger_changes=_release(view.allocations))


def _status(resource: Reservation, *conditions: Condition, **fields: Any) -> ReservationStatus:
    return ReservationStatus(
        observed_generation=resource.generation, conditions=conditions, preempts_jobs=resource.preempts_jobs, **fields
    )


def _release(allocations: Sequence[Allocation]) -> tuple[Release, ...]:
    return tuple(Release(allocation.id) for allocation in allocations)


def _match_spec(resource: Reservation, allocations: Sequence[Allocation]) -> bool:
    """Return True if the allocations were created for the current generation of the reservation's spec.

    The status may not show this yet, because a batch placement can book a reservation during another one's reconcile.
    """
    prefix = f"{resource.uid}.{resource.generation}."
    return bool(allocations) and all(allocation.id.startswith(prefix) for allocation in allocations)


def _has_ended(allocations: Sequence[Allocation], now: float) -> bool:
    end = allocations[0].ends_at
    return end is not None and end <= now
