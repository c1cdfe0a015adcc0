"""Preemption of reservations: whom a reservation preempts, and who preempts it.

1. A reservation without a place names its victims in its status, and wakes them.
2. The pass of each victim agrees, by naming the stronger reservation in `preemptedBy`.
3. Once all have agreed, the stronger one takes their place in a single commit, so that nobody else can. It ends the
   time of their jobs, which are stopped like those of any reservation that ends.
4. It becomes active once these jobs have stopped. The victims look for another place meanwhile.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.reservation import requests
from rmctl.controllers.kinds.reservation.placers import Inline, Placed, PlacerContext
from rmctl.controllers.runtime.pausing import was_paused
from rmctl.placement import FleetView, PoolPolicy, Request
from rmctl.placement.gang import gang
from rmctl.placement.rebooking import Preemption, preempt
from rmctl.placement.search.search import place
from rmctl.resources.kinds.reservation import Reservation, name_within
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation


class Preemptible(NamedTuple):
    """A reservation that another one may preempt, with its claims and those of its jobs."""

    uid: str
    ref: Ref
    claims: tuple[str, ...]
    agreed: bool = False
    """It has agreed to be preempted by the reservation that asks."""


class Occupied(NamedTuple):
    """The capacity of a pool that a stronger reservation can take."""

    reservations: tuple[Preemptible, ...] = ()
    """The first ones are the last to be preempted."""
    leaving: tuple[str, ...] = ()
    """Claims of jobs that are stopping, since the time of their reservation is over."""


NOTHING_OCCUPIED = Occupied()


class Room(NamedTuple):
    """A place for a reservation, once these victims have agreed."""

    victims: tuple[Preemptible, ...]
    leaving: tuple[str, ...]
    """Claims of jobs that will still be stopping in that place."""
    placed: Placed


def occupied(reader: FleetReader, resource: Reservation) -> Occupied:
    """Reservations that are being preempted anyway go first, then the youngest. Paused ones are left alone."""
    allocations = reader.allocations(pool=resource.spec.pool)
    booked: dict[str, list[Allocation]] = {}
    inside: dict[str, list[Allocation]] = {}
    for one in allocations:
        if one.inside is not None:
            inside.setdefault(one.inside, []).append(one)
        elif one.owner.kind == "reservation":
            booked.setdefault(one.uid, []).append(one)
    found = []
    for uid, own in booked.items():
        owner = reader.find(own[0].owner)
        if isinstance(owner, Reservation) and uid != resource.uid and owner.spec.preemptible and not was_paused(owner):
            nodes = {one.node for one in own}
            claims = (*own, *(job for job in inside.get(uid, ()) if job.node in nodes))
            order = (bool(owner.status.preempted_by), owner.created_at, owner.name, uid)
            names = tuple(claim.id for claim in claims)
            found.append((order, Preemptible(uid, owner.ref, names, owner.yields_to(resource.ref))))
    over = (job for uid, jobs in inside.items() if uid not in booked for job in jobs)
    return Occupied(
        tuple(one for _, one in sorted(found, key=lambda item: item[0])),
        tuple(job.id for job in over if job.ends_at is not None and job.ends_at <= reader.now),
    )


def preempting(reader: FleetReader, resource: Reservation) -> tuple[str, ...]:
    """The reservations that ask this one to make room."""
    if not resource.spec.preemptible:
        return ()
    return tuple(
        name_within(resource.project, one.ref)
        for one in reader.preempting(resource.spec.pool)
        if one.spec.preempts and name_within(one.project, resource.ref) in one.status.victims
    )


def make_room(resource: Reservation, context: PlacerContext, occupied: Occupied) -> Room | None:
    """The place that the reservation gets by preempting others; None if it cannot get any."""
    if not (occupied.reservations or occupied.leaving):
        return None
    request = requests.request_of(resource, context.now, context.excluded)
    found = find_victims(resource, request, context.fleet, context.policy, occupied, context.now)
    if found is None:
        return None
    placed = Inline().place(resource, replace(context, fleet=found.fleet))
    if not isinstance(placed, Placed):
        return None
    return Room(tuple(one for one in occupied.reservations if one.uid in found.victims), found.leaving, placed)


def find_victims(
    resource: Reservation, request: Request, fleet: FleetView, policy: PoolPolicy, occupied: Occupied, now: float
) -> Preemption | None:
    def fits(view: FleetView) -> bool:
        wanted = resource.spec.gang
        if wanted is None:
            return place(request, view, policy).placed
        return bool(gang(request, view, policy, size=wanted.size, domain=wanted.domain).members)

    claims = {one.uid: one.claims for one in occupied.reservations}
    return preempt(fits, fleet, claims, occupied.leaving, start_of(request, now))


def start_of(request: Request, now: float) -> float:
    """From when the request needs the capacity."""
    return max(now, request.start or now)


def stopping_jobs(
    resource: Reservation, allocations: Sequence[Allocation], fleet: FleetView, now: float
) -> tuple[str, ...]:
    """Claims of jobs that still use the place of the reservation, although their time is over."""
    claims = map(fleet.claim, requests.claims_inside(resource, allocations, fleet))
    return tuple(one.allocation for one in claims if one is not None and one.end is not None and one.end <= now)


def named(reservations: Sequence[str]) -> str:
    """`reservation spot`, `reservations spot and cheap`."""
    *others, last = reservations
    return f"reservations {', '.join(others)} and {last}" if others else f"reservation {last}"
