"""Reservation preemption.

1. An unschedulable reservation lists its victims in its status and enqueues them.
2. Each victim agrees by recording the preemptor in `preemptedBy`.
3. Once all have agreed, the preemptor takes over their capacity in a single commit, so that nothing else can claim it.
   The victims' jobs are then stopped, as they are when any reservation ends.
4. The preemptor becomes active once those jobs have stopped. In the meantime, the victims look for other capacity.

Preemptible jobs need not agree. From the same commit on, they only borrow their capacity until the booking starts.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

from rmctl.controllers.fleet.changes import Amend
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.reservation import bookings
from rmctl.controllers.kinds.reservation.placers import Outcome, Placed, PlacerContext
from rmctl.controllers.runtime.pausing import was_paused
from rmctl.controllers.scheduling.placement_requests import owner_of
from rmctl.controllers.scheduling.preemption import list_victims
from rmctl.controllers.scheduling.queue_messages import MAX_NAMED_VICTIMS
from rmctl.placement import FleetView
from rmctl.placement.rebooking import preempt
from rmctl.resources.kinds.reservation import Reservation, name_within
from rmctl.resources.names import Ref, job_display_name
from rmctl.resources.records.allocation import UNREACHABLE, Allocation
from rmctl.resources.records.messages import abridged
from rmctl.resources.values import changed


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
    jobs: tuple[tuple[Allocation, ...], ...] = ()
    """The allocations of each preemptible job, gang or slot. They are preempted before any reservation, last first."""
    protected: tuple[Allocation, ...] = ()
    """The allocations of preemptible jobs that cannot be taken, because the jobs are protected."""


NOTHING_OCCUPIED = Occupied()


class PreemptionPlan(NamedTuple):
    """The reservations to preempt, and the placement that the preemptor will get once they have all agreed."""

    victims: tuple[Preemptible, ...]
    leaving: tuple[str, ...]
    """The allocation ids of the jobs that must finish stopping before the preemptor can use its capacity."""
    placed: Placed
    loans: tuple[Amend, ...] = ()
    """Limits the preemptible jobs that are in the way to the time before the booking."""


def occupied(reader: FleetReader, resource: Reservation) -> Occupied:
    """Return the capacity in the pool that this reservation could take from other reservations and from jobs.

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
            if any(_is_shielded(reader, job, resource) for job in inside.get(uid, ())):
                continue
            nodes = {allocation.node for allocation in own}
            held = (*own, *(job for job in inside.get(uid, ()) if job.node in nodes))
            order = (bool(owner.status.preempted_by), owner.created_at, owner.name, uid)
            names = tuple(allocation.id for allocation in held)
            candidates.append((order, Preemptible(uid, owner.ref, names, owner.yields_to(resource.ref))))
    expired = (job for uid, jobs in inside.items() if uid not in booked for job in jobs)
    return Occupied(
        tuple(candidate for _, candidate in sorted(candidates, key=lambda item: item[0])),
        tuple(job.id for job in expired if job.must_vacate(reader.now)),
        _preemptible_jobs(reader, resource) if resource.preempts_jobs else (),
        _protected_jobs(reader, resource, allocations) if resource.preempts_jobs else (),
    )


def displaceable(reader: FleetReader, resource: Reservation) -> Occupied:
    """Without `preempts`, a project's reservation displaces only what a job of default priority would."""
    if resource.spec.preempts:
        return occupied(reader, resource)
    if not resource.spec.for_project:
        return NOTHING_OCCUPIED
    return Occupied(jobs=_preemptible_jobs(reader, resource))


def _is_shielded(reader: FleetReader, allocation: Allocation, preemptor: Reservation) -> bool:
    """Being adopted by a preemptible reservation does not cost a job its protection, or expose it to an old one."""
    job = reader.job_by_uid(allocation.uid) if allocation.tenure == "adopted" else None
    if job is None:
        return False
    is_old = preemptor.spec.preempts and not preemptor.preempts_jobs
    return is_old or was_paused(job) or reader.protected_until(job) is not None


def _preemptible_jobs(reader: FleetReader, resource: Reservation) -> tuple[tuple[Allocation, ...], ...]:
    turn = reader.turn(resource)
    if turn is None or not turn.policy.backfill or not turn.preemptible:
        return ()
    jobs = turn.preemptible.items()
    by_id = {allocation.id: allocation for _, job in jobs for allocation in reader.allocations(uid=job.uid)}
    own = {name for name, job in jobs if job.project == resource.project and resource.is_held_for(job.ref)}
    spared = frozenset(name for name, job in jobs if name in own or reader.protected_until(job))
    priority = sys.maxsize if resource.spec.preempts else 0
    units = (victim.claims for victim in list_victims(reader.fleet(), turn, priority, spared))
    return tuple(
        tuple(by_id[claim.allocation] for claim in claims)
        for claims in units
        if all(claim.allocation in by_id and not claim.inside for claim in claims)
    )


def _protected_jobs(
    reader: FleetReader, resource: Reservation, allocations: Sequence[Allocation]
) -> tuple[Allocation, ...]:
    turn = reader.turn(resource)
    if turn is None or not turn.policy.backfill:
        return ()
    others = (job for job in turn.preemptible.values() if not resource.is_held_for(job.ref))
    protected = {job.uid for job in others if reader.protected_until(job)}
    return tuple(each for each in allocations if each.uid in protected and each.inside is None)


def preempting(reader: FleetReader, resource: Reservation) -> tuple[str, ...]:
    """Return the reservations that are asking to preempt this reservation."""
    if not resource.spec.preemptible:
        return ()
    return tuple(
        name_within(resource.project, other.ref)
        for other in reader.preempting(resource.spec.pool)
        if other.spec.preempts and name_within(other.project, resource.ref) in other.status.victims
    )


def plan_preemption(
    resource: Reservation, context: PlacerContext, occupied: Occupied, place: Callable[[PlacerContext], Outcome]
) -> PreemptionPlan | None:
    """Return the placement that the reservation can get by preempting others, or None if there is none."""
    if not (occupied.reservations or occupied.leaving or occupied.jobs):
        return None

    def fits(view: FleetView) -> bool:
        return isinstance(place(replace(context, fleet=view)), Placed)

    start = max(context.now, resource.window(context.now)[0])
    groups = {candidate.uid: candidate.allocation_ids for candidate in occupied.reservations}
    groups |= {unit[0].id: tuple(allocation.id for allocation in unit) for unit in occupied.jobs}
    if (preemption := preempt(fits, context.fleet, groups, occupied.leaving, start)) is None:
        return None
    placed = place(replace(context, fleet=preemption.fleet))
    if not isinstance(placed, Placed):
        return None
    # A job that is in the way already counts against the booking until it has stopped.
    taken = {booking.node: resource.uid for booking in placed.allocations if start <= context.now}
    jobs = (job for unit in occupied.jobs if unit[0].id in preemption.victims for job in unit)
    return PreemptionPlan(
        tuple(victim for victim in occupied.reservations if victim.uid in preemption.victims),
        preemption.leaving,
        placed,
        tuple(Amend(job, changed(job, tenure="borrowed", ends_at=start, inside=taken.get(job.node))) for job in jobs),
    )


def protection_clause(
    resource: Reservation, context: PlacerContext, occupied: Occupied, place: Callable[[PlacerContext], Outcome]
) -> str:
    """Name a job whose protection prevents the preemption. Returns "" if the reservation would not fit anyway."""
    if not occupied.protected:
        return ""
    jobs = (*((job,) for job in occupied.protected), *occupied.jobs)
    plan = plan_preemption(resource, context, occupied._replace(jobs=jobs), place)
    for loan in () if plan is None else plan.loans:
        if loan.before in occupied.protected:
            return f"; it cannot preempt {name_job(resource, owner_of(loan.before.owner))}, which is protected"
    return ""


def stopping_jobs(
    resource: Reservation, allocations: Sequence[Allocation], fleet: FleetView, now: float
) -> tuple[str, ...]:
    """Return the allocation ids of preempted or expired jobs that have not yet stopped using the booked capacity."""
    claims = map(fleet.claim, bookings.allocations_inside(resource, allocations, fleet))
    return tuple(claim.allocation for claim in claims if claim and not (claim.adopted or claim.overlaps(now, None)))


def stopping_clause(resource: Reservation, allocation_ids: Sequence[str], fleet: FleetView) -> str:
    """Name the jobs that have yet to stop, and a silent node that holds them up."""
    claims = list(filter(None, map(fleet.claim, allocation_ids)))
    names = abridged(sorted({name_job(resource, claim.owner) for claim in claims}), MAX_NAMED_VICTIMS)
    nodes = filter(None, (fleet.node(claim.node) for claim in claims))
    if silent := min((node.name for node in nodes if UNREACHABLE in node.no_schedule), default=None):
        return f" ({names}); {silent} is not responding, so the stop cannot be confirmed"
    return f" ({names})"


def name_job(resource: Reservation, owner: str) -> str:
    project, _, name = owner.partition("/")
    return job_display_name(name) if project == resource.project else "a job in another project"


def format_names(reservations: Sequence[str]) -> str:
    """Format names as `reservation spot` or `reservations spot and cheap`."""
    *others, last = reservations
    return f"reservations {', '.join(others)} and {last}" if others else f"reservation {last}"
