"""Reconciles a reservation: books devices and capacity, waits if they are unavailable, and frees them on expiry."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.reservation import (
    availability,
    bookings,
    faults,
    holders,
    idle_cost,
    left_behind,
    no_shows,
    placing,
    reports,
)
from rmctl.controllers.kinds.reservation.placers import (
    PlacerContext,
)
from rmctl.controllers.kinds.reservation.view import ReservationView, observe
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.runtime.watches import Hooks, Watches
from rmctl.resources import conditions
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.reservation import (
    Reservation,
    ReservationStatus,
    ref_within,
)
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.event import Event
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx

ENDED = "has ended"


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
    old, new = ((each.status.no_schedule, each.status.drain_at, each.status.drain_until) for each in (before, after))
    return old != new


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
        return observe(resource, reader)

    def decide(self, resource: Reservation, view: ReservationView, facts: Facts) -> Decision:
        decision = idle_cost.report(resource, view.instances, self._decide(resource, view, facts))
        decision = faults.report(resource, view, decision, facts.now)
        decision = _with_dependents(resource, view, decision, facts)
        decision = holders.warn_of_earlier_jobs(resource, view.holder.residents, decision)
        decision = _with_availability(resource, view, decision, facts.now)
        decision = no_shows.report(resource, view, decision, facts.now)
        return _notify_related(resource, view, decision)

    def _decide(self, resource: Reservation, view: ReservationView, facts: Facts) -> Decision:
        """Keep the current booking if it is intact and matches the spec. Otherwise, rebook or wait for capacity.

        The old booking is not released until a new one replaces it, even if one of its nodes or devices has failed.
        """
        now = facts.now
        status = resource.status
        if resource.deleting:
            released = updated(status, phase="released", allocations=(), victims=())
            return Decision(released, finalizers=(), ledger_changes=bookings.releases(view.allocations))
        current = status.booked_generation == resource.generation or bookings.match_spec(resource, view.allocations)
        current = current and bookings.has_full_duration(resource, view.allocations)
        if view.allocations and _has_ended(view.allocations, now):
            if current:
                return reports.expire(resource, view, ENDED)
            decision = self._decide(resource, replace(view, allocations=()), facts)
            return replace(decision, ledger_changes=(*bookings.releases(view.allocations), *decision.ledger_changes))
        if view.allocations and current and not bookings.is_damaged(view.allocations, view.fleet, view.lost):
            moved = placing.follow_holder(resource, view, facts, now)
            return moved or reports.report_booking(resource, view, view.allocations, now)
        if status.phase == "expired" and current:
            ready, before = (conditions.find(status.conditions, type_) for type_ in ("Ready", "Booked"))
            message = ENDED if before is None else before.message
            return reports.expire(resource, view, message, booked=ready is None or ready.status == "True")
        _, end = resource.window(now)
        if end is not None and end <= now:
            booked = bool(view.allocations)
            preempted = "" if booked else reports.name_preemptors(resource, view)
            message = ENDED if booked else f"{bookings.TOO_LATE}{preempted and f', after {preempted} preempted it'}"
            return reports.expire(resource, view, message, booked=booked)
        return placing.place(resource, view, facts, now)


def _with_dependents(resource: Reservation, view: ReservationView, decision: Decision, facts: Facts) -> Decision:
    if view.pool is None or not (view.dependents.running or view.dependents.arriving):
        return decision
    policy = bookings.policy_for(view.pool, view.scheduling)
    context = PlacerContext(view.fleet, policy, facts.now, facts.seed, facts.excluded)
    return left_behind.protect(resource, view.allocations, view.dependents, context, decision)


def _with_availability(resource: Reservation, view: ReservationView, decision: Decision, now: float) -> Decision:
    if view.pool is None or not (resource.spec.for_project or view.holder.queued or view.loans):
        return decision
    if decision.ledger_changes:  # the fleet view does not have the new booking yet
        return replace(decision, requeue_after=0.0)
    context = PlacerContext(view.fleet, bookings.policy_for(view.pool, view.scheduling), now)
    return availability.report(resource, view.holder, view.loans, context, decision)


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
    preempted_by = "" if resource.deleting else reports.name_preemptors(resource, view)
    is_recorded = conditions.find(resource.status.conditions, "Preempted") is not None
    events = (
        (Event("Preempted", f"preempted by {preempted_by}", "Warning"),) if preempted_by and not is_recorded else ()
    )
    return replace(
        decision, enqueue=tuple(dict.fromkeys((*decision.enqueue, *wake))), events=(*events, *decision.events)
    )


def _has_ended(allocations: Sequence[Allocation], now: float) -> bool:
    end = allocations[0].ends_at
    return end is not None and end <= now
