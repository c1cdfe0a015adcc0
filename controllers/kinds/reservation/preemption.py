"""Reservation preemption.

1. An unschedulable reservation lists its victims in its status and enqueues them.
2. Each victim agrees by recording the preemptor in `preemptedBy`.
3. Once all have agreed, the preemptor takes over their capacity in a single commit, so that nothing else can claim it.
   The victims' jobs are then stopped, as they are when any reservation ends.
4. The preemptor becomes active once those jobs have stopped. In the meantime, the victims look for other capacity.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.reservation import bookings
from rmctl.controllers.kinds.reservation.placers import Inline, Placed, PlacerContext
from rmctl.controllers.runtime.pausing import was_paused
from rmctl.controllers.scheduling.placement_requests import reservation_request
from rmctl.placement import FleetView, PoolPolicy, Request
from rmctl.placement.gang import gang
from rmctl.placement.rebooking import Preemption, preempt
from rmctl.placement.search.search import place
from rmctl.resources.kinds.reservation import Reservation, name_within
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation


class Preemptible(NamedTuple):
    """A reservation that may be preempted. `allocation_ids` includes those of the jobs running in it."""

    uid: str
    ref: Ref
    allocation_ids: tuple[str, ...]
    agreed: bool = False
    """True if this reservation has already agreed to yield to the reservation that wants its capacity."""


class Occupied(NamedTuple):
    """The capacity in a pool that a higher-priority reservation can take."""

    reservations: tuple[Preemptible, ...] = ()
    """The preemptible reservations, ordered so that the last entry is the first to be preempted."""
    leaving: tuple[str, ...] = ()
    """Allocations of jobs that are stopping because their reservation has ended."""


NOTHING_OCCUPIED = Occupied()


class PreemptionPlan(NamedTuple):
    """The reservations to preempt, and the placement that the preemptor will get once they have all agreed."""

    victims: tuple[Preemptible, ...]
    leaving: tuple[str, ...]
    """The allocation ids of the jobs that must finish stopping before the preemptor can use its capacity."""
    placed: Placed


def occupied(reader: FleetReader, resource: Reservation) -> Occupied:
    """Return the capacity in the pool that this reservation could take from other reservations.

    Paused reservations are never preempted. The preferred victims are reservations that are already being preempted,
    and then the most recently created ones.
    """
    allocations = reader.allocations(pool=resource.spec.pool)
    booked: dict[str, list[Allocation]] = {}
    inside: dict[str, list[Allocation]] = {}
    for allocation in allocations:
        if allocation.inside is not None:
            inside.setdefault(allocation.inside, []).append(allocation)
        elif allocation.owner.kind == "reservation":
            booked.setdefault(allocation.uid, []).append(allocation)
    candidates = []
    for uid, own in booked.items():
        owner = reader.find(own[0].owner)
        if isinstance(owner, Reservation) and uid != resource.uid and owner.spec.preemptible and not was_paused(owner):
            nodes = {allocation.node for allocation in own}
            held = (*own, *(job for job in inside.get(uid, ()) if job.node in nodes))
            order = (bool(owner.status.preempted_by), owner.created_at, owner.name, uid)
            names = tuple(allocation.id for allocation in held)
            candidates.append((order, Preemptible(uid, owner.ref, names, owner.yields_to(resource.ref))))
    expired = (job for uid, jobs in inside.items() if uid not in booked for job in jobs)
    return Occupied(
        tuple(candidate for _, candidate in sorted(candidates, key=lambda item: item[0])),
        tuple(job.id for job in expired if job.ends_at is not None and job.ends_at <= reader.now),
    )


def preempting(reader: FleetReader, resource: Reservation) -> tuple[str, ...]:
    """Return the reservations that are asking to preempt this reservation."""
    if not resource.spec.preemptible:
        return ()
    return tuple(
        name_within(resource.project, other.ref)
        for other in reader.preempting(resource.spec.pool)
        if other.spec.preempts and name_within(other.project, resource.ref) in other.status.victims
    )


def plan_preemption(resource: Reservation, context: PlacerContext, occupied: Occupied) -> PreemptionPlan | None:
    """Return the placement that the reservation can get by preempting others, or None if there is none."""
    if not (occupied.reservations or occupied.leaving):
        return None
    request = reservation_request(resource, context.now, context.excluded)
    preemption = find_victims(resource, request, context.fleet, context.policy, occupied, context.now)
    if preemption is None:
        return None
    placed = Inline().place(resource, replace(context, fleet=preemption.fleet))
    if not isinstance(placed, Placed):
        return None
    return PreemptionPlan(
        tuple(victim for victim in occupied.reservations if victim.uid in preemption.victims),
        preemption.leaving,
        placed,
    )


def find_victims(
    resource: Reservation, request: Request, fleet: FleetView, policy: PoolPolicy, occupied: Occupied, now: float
) -> Preemption | None:
    def fits(view: FleetView) -> bool:
        gang_spec = resource.spec.gang
        if gang_spec is None:
            return place(request, view, policy).placed
        return bool(gang(request, view, policy, size=gang_spec.size, domain=gang_spec.domain).members)

    allocation_ids = {candidate.uid: candidate.allocation_ids for candidate in occupied.reservations}
    return preempt(fits, fleet, allocation_ids, occupied.leaving, start_of(request, now))


def start_of(request: Request, now: float) -> float:
    """Return the time from which the request needs the capacity."""
    return max(now, request.start or now)


def stopping_jobs(
    resource: Reservation, allocations: Sequence[Allocation], fleet: FleetView, now: float
) -> tuple[str, ...]:
    """Return the allocation ids of preempted or expired jobs that have not yet stopped using the booked capacity."""
    claims = map(fleet.claim, bookings.allocations_inside(resource, allocations, fleet))
    return tuple(
        claim.allocation for claim in claims if claim is not None and claim.end is not None and claim.end <= now
    )


def format_names(reservations: Sequence[str]) -> str:
    """Format names as `reservation spot` or `reservations spot and cheap`."""
    *others, last = reservations
    return f"reservations {', '.join(others)} and {last}" if others else f"reservation {last}"
