"""Reservation: books devices and capacity for a time, waits while there is none, and releases them at its end."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from rmctl.controllers.fleet.changes import Absorb, Claiming, Preempt, Release
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.reservation import preempting, requests
from rmctl.controllers.kinds.reservation.placers import (
    PLACERS,
    Inline,
    Pending,
    Placed,
    PlacerContext,
    rebook_in_place,
)
from rmctl.controllers.kinds.reservation.preempting import NOTHING_OCCUPIED, Occupied, Preemptible, Room, named
from rmctl.controllers.messages import counted, missing_pool
from rmctl.controllers.placement_settings import PLAIN, Scheduling
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.runtime.watches import Hooks, Watches
from rmctl.placement import FleetView
from rmctl.placement.result import after_lost_races
from rmctl.resources import conditions
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.instants import rfc3339, whole_milliseconds
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.reservation import (
    RESERVATION_FINALIZER,
    Reservation,
    ReservationStatus,
    name_within,
    ref_within,
)
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.event import Event
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx

ENDED = "has ended"
RETRY_SECONDS = 30.0
"""A reservation without a place is planned again this often even if nothing wakes it."""


@dataclass(frozen=True)
class ReservationView:
    """The data that a pass over a reservation reads."""

    pool: Pool | None = None
    allocations: Sequence[Allocation] = ()
    fleet: FleetView = field(default_factory=FleetView)
    lost: Collection[str] = ()
    """Nodes of its allocations that count as lost."""
    occupied: Occupied = NOTHING_OCCUPIED
    """The capacity that this reservation may take from others."""
    asked_by: Sequence[str] = ()
    """Stronger reservations that ask this one to make room."""
    scheduling: Scheduling = PLAIN
    line: Sequence[Reservation] = ()
    """Reservations of the pool that wait, the oldest first."""
    jobs: Sequence[Ref] = ()
    """The jobs for which the capacity is reserved, and those inside."""


def _on_drained_node(tx: Tx, drain: Drain) -> list[Ref]:
    """They move before the drain's migrations look for targets."""
    claims = ledger.list_allocations(tx, node=drain.spec.node)
    return [claim.owner for claim in claims if claim.owner.kind == "reservation"]


def _release_allocations(tx: Tx, reservation: Reservation) -> None:
    for allocation in ledger.list_allocations(tx, uid=reservation.uid):
        ledger.release(tx, allocation.id)


class ReservationController:
    kind = "reservation"
    watches = (Watches(Drain, _on_drained_node, on=("spec",)),)
    hooks = Hooks(removal=_release_allocations)

    def observe(self, resource: Reservation, reader: FleetReader) -> ReservationView:
        allocations = tuple(reader.allocations(uid=resource.uid))
        return ReservationView(
            pool=reader.by_name(Pool, resource.spec.pool),
            allocations=allocations,
            lost=requests.lost_nodes(reader, allocations),
            fleet=reader.fleet(),
            scheduling=reader.scheduling(),
            line=reader.line(resource.spec.pool, resource.ref),
            occupied=preempting.occupied(reader, resource) if resource.spec.preempts else NOTHING_OCCUPIED,
            asked_by=preempting.preempting(reader, resource) if allocations else (),
            jobs=requests.jobs_of(reader, resource, allocations),
        )

    def decide(self, resource: Reservation, view: ReservationView, facts: Facts) -> Decision:
        return _tell_others(resource, view, self._decide(resource, view, facts))

    def _decide(self, resource: Reservation, view: ReservationView, facts: Facts) -> Decision:
        """Keep the booking if it fits the spec and is intact; otherwise book again, or wait.

        The old booking is kept until there is a new one, after a changed spec as well as after a failed node or device.
        """
        now = whole_milliseconds(facts.now)
        status = resource.status
        if resource.deleting:
            released = status.model_copy(update={"phase": "released", "allocations": (), "victims": ()})
            return Decision(released, finalizers=(), claims=_release(view.allocations))
        current = status.booked_generation == resource.generation or _match_spec(resource, view.allocations)
        current = current and requests.is_whole(resource, view.allocations)
        if view.allocations and _has_ended(view.allocations, now):
            if current:
                return _expire(resource, view, ENDED)
            decision = self._decide(resource, replace(view, allocations=()), facts)
            return replace(decision, claims=(*_release(view.allocations), *decision.claims))
        if view.allocations and current and not requests.is_damaged(view.allocations, view.fleet, view.lost):
            moved = _leave_drained_nodes(resource, view, facts, now)
            return moved or _report_booking(resource, view, view.allocations, now)
        if status.phase == "expired" and current:
            ready, before = (conditions.find(status.conditions, type_) for type_ in ("Ready", "Booked"))
            message = ENDED if before is None else before.message
            return _expire(resource, view, message, booked=ready is None or ready.status == "True")
        _, end = resource.window(now)
        if end is not None and end <= now:
            booked = bool(view.allocations)
            preempted = "" if booked else _preempted(resource, view)
            message = ENDED if booked else f"{requests.TOO_LATE}{preempted and f', after {preempted} had preempted it'}"
            return _expire(resource, view, message, booked=booked)
        return _place(resource, view, facts, now)


def _leave_drained_nodes(resource: Reservation, view: ReservationView, facts: Facts, now: float) -> Decision | None:
    """Book again elsewhere, so that the holder's jobs can move into the reservation. This preempts nothing."""
    drained = requests.drained_nodes(view.allocations, view.fleet)
    if not drained or view.pool is None or facts.conflicts or resource.awaits_jobs:
        return None
    policy = requests.policy_for(view.pool, view.scheduling)
    with view.fleet.without(_own_claims(resource, view)) as fleet:
        context = PlacerContext(fleet, policy, now, facts.seed, facts.excluded, [resource], view.scheduling)
        answer = PLACERS[Inline.id].place(resource, context)
    if not isinstance(answer, Placed):
        return None
    return _book(view, answer, _report_booking(resource, view, answer.allocations, now))


def _own_claims(resource: Reservation, view: ReservationView) -> tuple[str, ...]:
    booked = (allocation.id for allocation in view.allocations)
    return (*booked, *requests.claims_inside(resource, view.allocations, view.fleet))


def _place(resource: Reservation, view: ReservationView, facts: Facts, now: float) -> Decision:
    if view.pool is None:
        return _wait(resource, view, now, "NoPool", missing_pool(resource.spec.pool, "reservation"))
    if facts.conflicts:
        message = after_lost_races(facts.conflicts, list(facts.excluded.values())[-1])
        return replace(_wait(resource, view, now, "NoFit", message), requeue_after=0.0)
    policy = requests.policy_for(view.pool, view.scheduling)
    room: Room | None = None
    placements = () if view.lost else requests.current_placements(resource, view.allocations, view.fleet)
    excluded = {**dict.fromkeys(view.lost, "unreachable"), **facts.excluded}
    with view.fleet.without(_own_claims(resource, view)) as fleet:
        line = _queue_with(resource, view)
        context = PlacerContext(fleet, policy, now, facts.seed, excluded, line, view.scheduling)
        placer = PLACERS[Inline.id if resource.spec.preempts else view.scheduling.placer]
        answer = rebook_in_place(resource, placements, context) or placer.place(resource, context)
        if isinstance(answer, Pending) and resource.spec.preempts:
            room = preempting.make_room(resource, context, view.occupied)
    match answer:
        case Pending() if room is not None and all(victim.agreed for victim in room.victims):
            return _take(resource, view, room, now)
        case Pending(reason=reason):
            victims = () if room is None else room.victims
            waiting = _wait(resource, view, now, "NoFit", requests.no_place(reason, policy), victims)
            return replace(waiting, claims=answer.claims, wake=(*answer.wake, *waiting.wake))
        case Placed(allocations=allocations):
            return _book(view, answer, _report_booking(resource, view, allocations, now))


def _queue_with(resource: Reservation, view: ReservationView) -> list[Reservation]:
    """The waiting reservations of the pool, with this one as this pass has read it."""
    return [resource if one.uid == resource.uid else one for one in view.line]


def _book(view: ReservationView, answer: Placed, booking: Decision, victims: Sequence[str] = ()) -> Decision:
    places = _nodes(answer.allocations)
    message = f"booked on {places}" + (f"; preempts {named(victims)}" if victims else "")
    event = Event("PlacementDecision", message, payload={"outcome": "placed", "nodes": places})
    claims: tuple[Claiming, ...] = (*_release(view.allocations), *answer.claims)
    return replace(booking, claims=claims, events=(event,), wake=(*answer.wake, *booking.wake))


def _take(resource: Reservation, view: ReservationView, room: Room, now: float) -> Decision:
    """Take the place of the victims. The claims are in the order in which the ledger can carry them out."""
    names = _names(resource, room.victims)
    allocations = room.placed.allocations
    start = allocations[0].starts_at
    at = None if start is None or start <= now else start
    waiting = _report_stopping(resource, allocations, now, len(room.leaving), names) if room.leaving else None
    booking = _book(view, room.placed, waiting or _report_booking(resource, view, allocations, now), names)
    preempted = tuple(Preempt(victim.ref, at) for victim in room.victims)
    absorbed = (Absorb(room.leaving),) if room.leaving else ()
    return replace(booking, claims=(*preempted, *absorbed, *booking.claims))


def _report_stopping(
    resource: Reservation, allocations: Sequence[Allocation], now: float, jobs: int, victims: Sequence[str]
) -> Decision:
    """The reservation has its place, but jobs of others are still stopping there. The last one wakes it."""
    places = _nodes(allocations)
    end = allocations[0].ends_at
    whose = f" of {named(victims)}" if victims else ""
    stopping = f"{counted(jobs, 'job')}{whose} must stop"
    status = _status(
        resource,
        condition("Ready", False, "Preempting", f"takes its place on {places} soon: {stopping} first"),
        condition("Booked", False, "Preempting", f"{stopping} on {places} first"),
        phase="pending",
        allocations=tuple(map(requests.held_amounts, allocations)),
        start=allocations[0].starts_at,
        end=end,
        victims=tuple(victims),
        booked_generation=resource.generation,
    )
    return Decision(
        status,
        finalizers=tuple(dict.fromkeys((*resource.finalizers, RESERVATION_FINALIZER))),
        requeue_after=RETRY_SECONDS if end is None else max(min(end - now, RETRY_SECONDS), 0.0),
    )


def _report_booking(
    resource: Reservation, view: ReservationView, allocations: Sequence[Allocation], now: float
) -> Decision:
    """Wakes its jobs when the reservation starts, and when it is booked again."""
    start, end = allocations[0].starts_at, allocations[0].ends_at
    started = start is None or start <= now
    places = _nodes(allocations)
    until = "" if end is None else f" until {rfc3339(end)}"
    asked_by = tuple(view.asked_by) if allocations is view.allocations else ()
    if asked_by:
        until += f"{until and ', or'} until it makes room for {named(asked_by)}"
    if resource.awaits_jobs:
        jobs = preempting.stopping_jobs(resource, allocations, view.fleet, now)
        if jobs:
            return _report_stopping(resource, allocations, now, len(jobs), resource.status.victims)
    drained = requests.drained_nodes(allocations, view.fleet)
    if drained:
        until += f"; fits on no other node, and no job can use it until `rmctl uncordon {' '.join(drained)}`"
    if started:
        ready = condition("Ready", True, "Active", f"is active on {places}{until}")
    else:
        assert start is not None
        ready = condition("Ready", False, "NotYet", f"is booked on {places} from {rfc3339(start)}{until}")
    status = _status(
        resource,
        ready,
        condition("Booked", True, "Guaranteed", places),
        condition("Unschedulable", False, "Placed", places),
        phase="active" if started else "booked",
        allocations=tuple(map(requests.held_amounts, allocations)),
        start=start,
        end=end,
        preempted_by=asked_by,
        booked_generation=resource.generation,
    )
    next_change = end if started else start
    if drained:  # capacity may become free elsewhere
        next_change = now + RETRY_SECONDS if next_change is None else min(next_change, now + RETRY_SECONDS)
    reported = resource.status.phase == "active" and resource.status.booked_generation == resource.generation
    return Decision(
        status,
        wake=tuple(view.jobs) if started and not reported else (),
        finalizers=tuple(dict.fromkeys((*resource.finalizers, RESERVATION_FINALIZER))),
        requeue_after=None if next_change is None else max(next_change - now, 0.0),
    )


def _wait(
    resource: Reservation,
    view: ReservationView,
    now: float,
    reason: str,
    message: str,
    victims: Sequence[Preemptible] = (),
) -> Decision:
    """Ask the victims to make room. The reservation's own booking is kept."""
    start, end = resource.window(now)
    since = resource.status.waiting_since
    newly_waiting = since is None
    names = _names(resource, victims)
    ready = False
    if names:
        message += f"; preempts {named(names)}"
    preempted_by = _preempted(resource, view)
    ready_message = f"{preempted_by and f'is preempted by {preempted_by} and '}waits for a place: {message}"
    places, kept_until = _present_booking(view)
    intact = bool(view.allocations) and not requests.is_damaged(view.allocations, view.fleet, view.lost)
    if intact:
        until = "" if kept_until is None else f" until {rfc3339(kept_until)}"
        ready = bool(preempted_by) and resource.status.phase == "active"
        if ready:
            then = f"then makes room for {preempted_by}"
            ready_message = f"is active on {places}{until}, {then}; has no other place yet: {message}"
        else:
            ready_message += f"; keeps its place on {places}{until}"
    status = _status(
        resource,
        condition("Ready", ready, "Active" if ready else "NoFit", ready_message),
        condition("Booked", intact, "Guaranteed" if intact else "NoFit", places if intact else message),
        condition("Unschedulable", True, reason, message),
        *([condition("Preempted", True, "StrongerReservation", f"by {preempted_by}")] if preempted_by else ()),
        phase=_kept_phase(resource, now) if view.allocations else "pending",
        allocations=tuple(map(requests.held_amounts, view.allocations)),
        start=resource.begun,
        end=resource.status.end if view.allocations else None,
        victims=names,
        preempted_by=_preemptors(resource, view),
        starts_at=start if names else None,
        booked_generation=resource.status.booked_generation,
        waiting_since=now if newly_waiting else since,
    )
    payload = {"outcome": "unschedulable", "sentence": message}
    event = Event("PlacementFailed", "noCapacityInAnyPool", "Warning", payload)
    due = [now + RETRY_SECONDS, *(at for at in (end, kept_until) if at is not None)]
    finalizers = (*resource.finalizers, RESERVATION_FINALIZER) if names else resource.finalizers
    return Decision(
        status,
        events=(event,) if newly_waiting else (),
        wake=tuple(victim.ref for victim in victims if not victim.agreed),
        finalizers=tuple(dict.fromkeys(finalizers)),
        requeue_after=max(min(due) - now, 0.0),
    )


def _names(resource: Reservation, victims: Sequence[Preemptible]) -> tuple[str, ...]:
    return tuple(name_within(resource.project, victim.ref) for victim in victims)


def _kept_phase(resource: Reservation, now: float) -> str:
    if resource.status.phase != "pending":
        return resource.status.phase
    return "active" if (resource.status.start or now) <= now else "booked"


def _is_displaced(resource: Reservation, view: ReservationView) -> bool:
    """Whether the reservation has lost its place, or will lose it before its end."""
    return not view.allocations or not requests.is_whole(resource, view.allocations)


def _preemptors(resource: Reservation, view: ReservationView) -> tuple[str, ...]:
    """The reservations that have preempted this one since it last had a whole booking, and those that ask to."""
    before = resource.status.preempted_by if _is_displaced(resource, view) else ()
    return tuple(dict.fromkeys((*before, *(view.asked_by if view.allocations else ()))))


def _preempted(resource: Reservation, view: ReservationView) -> str:
    """The reservations that have preempted this one, in words; empty if none has."""
    preemptors = _preemptors(resource, view) if _is_displaced(resource, view) else ()
    return named(preemptors) if preemptors else ""


def _tell_others(resource: Reservation, view: ReservationView, decision: Decision) -> Decision:
    """Wake stronger reservations that this one agrees to, and former victims. Record that it was preempted."""
    status = decision.status
    assert isinstance(status, ReservationStatus)
    agreed = set(status.preempted_by) - set(resource.status.preempted_by)
    spared = set(resource.status.victims) - set(status.victims)
    wake = tuple(ref_within(resource.project, name) for name in sorted(agreed | spared))
    preempted_by = "" if resource.deleting else _preempted(resource, view)
    known = conditions.find(resource.status.conditions, "Preempted") is not None
    events = (Event("Preempted", f"by {preempted_by}", "Warning"),) if preempted_by and not known else ()
    return replace(decision, wake=(*decision.wake, *wake), events=(*events, *decision.events))


def _nodes(allocations: Sequence[Allocation]) -> str:
    return ", ".join(dict.fromkeys(one.node for one in allocations))


def _present_booking(view: ReservationView) -> tuple[str, float | None]:
    """The nodes of the present booking, and its end."""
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
    return Decision(status, finalizers=finalizers, claims=_release(view.allocations))


def _status(resource: Reservation, *conditions: Condition, **fields: Any) -> ReservationStatus:
    return ReservationStatus(observed_generation=resource.generation, conditions=conditions, **fields)


def _release(allocations: Sequence[Allocation]) -> tuple[Release, ...]:
    return tuple(Release(allocation.id) for allocation in allocations)


def _match_spec(resource: Reservation, allocations: Sequence[Allocation]) -> bool:
    """Whether the allocations were made for the present spec, possibly by the pass of another reservation."""
    mine = f"{resource.uid}.{resource.generation}."
    return bool(allocations) and all(allocation.id.startswith(mine) for allocation in allocations)


def _has_ended(allocations: Sequence[Allocation], now: float) -> bool:
    end = allocations[0].ends_at
    return end is not None and end <= now
