"""Lengthens a reservation where it is, moving the bookings in its way if they have not begun and fit elsewhere."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import NamedTuple

from rmctl.controllers.fleet.changes import Release
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.reservation import bookings, holders
from rmctl.controllers.kinds.reservation.holders import Resident
from rmctl.controllers.kinds.reservation.placers import Inline, Outcome, Pending, Placed, PlacerContext, rebook_in_place
from rmctl.controllers.runtime.pausing import was_paused
from rmctl.controllers.scheduling.conversions import claim_of
from rmctl.controllers.scheduling.placement_requests import reservation_request
from rmctl.placement import FleetView, plan
from rmctl.placement.deadline import deadline
from rmctl.placement.rebooking import CurrentPlacement, preempt
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.reservation import Reservation, names_as_holder
from rmctl.resources.model import updated
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.values import changed


class Neighbor(NamedTuple):
    """Another reservation on one of the extended reservation's nodes, with all of its members."""

    reservation: Reservation
    members: Sequence[Allocation]


class Extension(NamedTuple):
    members: Sequence[Allocation]
    placements: Sequence[CurrentPlacement]
    jobs: Sequence[Allocation]
    """The holder's jobs that are running in the reservation."""
    neighbors: Sequence[Neighbor]


def observe(reader: FleetReader, resource: Reservation, members: Sequence[Allocation]) -> Extension | None:
    """Return None unless a changed spec asks for a later end of the same window."""
    if not members or resource.status.booked_generation == resource.generation:
        return None
    start, end = resource.window(reader.now)
    booked = members[0]
    has_same_start = max(start, reader.now) == max(booked.starts_at or 0.0, reader.now)
    if not has_same_start or not reader.now < (booked.ends_at or math.inf) < (end or math.inf):
        return None
    fleet = reader.fleet()
    placements = bookings.current_placements(resource, members, fleet)
    if not placements or bookings.is_damaged(members, fleet, bookings.lost_nodes(reader, members)):
        return None
    nearby = [other for node in sorted({each.node for each in members}) for other in reader.allocations(node=node)]
    jobs = [other for other in nearby if other.inside == resource.uid and other.tenure != "borrowed"]
    return Extension(members, placements, jobs, list_neighbors(reader, resource, {each.node for each in members}))


def list_neighbors(reader: FleetReader, resource: Reservation, nodes: Collection[str]) -> list[Neighbor]:
    nearby = (other for node in nodes for other in reader.allocations(node=node))
    refs = {other.owner for other in nearby if other.owner.kind == "reservation"} - {resource.ref}
    others = (other for other in map(reader.find, sorted(refs)) if isinstance(other, Reservation))
    return [Neighbor(each, reader.allocations(uid=each.uid)) for each in others]


def extend(
    resource: Reservation, extension: Extension, residents: Sequence[Resident], context: PlacerContext
) -> Outcome:
    """The fleet must contain neither the reservation nor its jobs."""

    def fits(fleet: FleetView) -> bool:
        return _in_place(resource, extension, replace(context, fleet=fleet)) is not None

    neighbors = sorted(extension.neighbors, key=lambda each: _is_movable(each, context))
    groups = {each.reservation.uid: [member.id for member in each.members] for each in neighbors}
    preempted = preempt(fits, context.fleet, groups, (), context.now)
    placed = None if preempted is None else _in_place(resource, extension, replace(context, fleet=preempted.fleet))
    if preempted is None or placed is None:
        return Pending(f"it cannot be extended: {_describe_rejection(resource, extension, context)}")
    trial = replace(context, fleet=preempted.fleet)
    for allocation in (*placed.allocations, *extension.jobs):
        trial.fleet.put_claim(claim_of(allocation))
    blocking = [each for each in neighbors if each.reservation.uid in preempted.victims]
    end = placed.allocations[0].ends_at or math.inf
    for resident in residents:
        if resident.allocation in extension.jobs and (later := _find_continuation(resident, blocking, end, context)):
            job = holders.name_job(resource, resident.job)
            obstacle = f"{_describe_neighbor(resource, later)}, and cannot be moved, because {job} continues in it"
            return Pending(f"it cannot be extended: {obstacle}; extend that one instead")
    outcome = move_aside(resource, blocking, placed, trial)
    return outcome if isinstance(outcome, Placed) else Pending(f"it cannot be extended: {outcome.reason}")


def _find_continuation(
    resident: Resident, blocking: Sequence[Neighbor], end: float, context: PlacerContext
) -> Neighbor | None:
    """Return the abutting reservation that lets the job run beyond `end`."""
    job = resident.allocation
    if not job.is_reserved:
        return None
    last = deadline(claim_of(job), context.fleet.held_for(names_as_holder(job.owner))) or math.inf
    if min(last, holders.expected_end(resident.job)) <= end:
        return None
    held = (each for each in blocking if each.reservation.is_held_for(job.owner))
    return next((each for each in held if deadline(claim_of(job), map(claim_of, each.members)) != job.ends_at), None)


def move_aside(resource: Reservation, neighbors: Sequence[Neighbor], placed: Placed, trial: PlacerContext) -> Outcome:
    """Rebook the neighbors. The fleet must contain `placed` but none of them, and receives their new bookings."""
    for neighbor in neighbors:
        moved = _move(neighbor, trial) if _is_movable(neighbor, trial) else None
        if moved is None:
            return Pending(f"{_describe_neighbor(resource, neighbor)}, and cannot be moved")
        for allocation in moved.allocations:
            trial.fleet.put_claim(claim_of(allocation))
        releases = (Release(member.id) for member in neighbor.members)
        changes = (*releases, *placed.ledger_changes, *moved.ledger_changes)
        placed = Placed(placed.allocations, changes, (*placed.wake, neighbor.reservation.ref))
    return placed


def _in_place(resource: Reservation, extension: Extension, context: PlacerContext) -> Placed | None:
    """Rebook the reservation on its nodes, unless it would get other devices than those that its jobs are using."""
    placed = rebook_in_place(resource, extension.placements, context)
    if placed is None:
        return None
    for member, current in zip(placed.allocations, extension.placements, strict=True):
        booked = {booking.device for booking in member.devices}
        in_use = set(current.devices[: current.in_use])
        if not (booked >= in_use or booked <= in_use):
            return None
    return placed


def _is_movable(neighbor: Neighbor, context: PlacerContext) -> bool:
    other, members = neighbor
    if other.deleting or was_paused(other) or other.status.booked_generation != other.generation:
        return False
    if bookings.allocations_inside(other, members, context.fleet) or not bookings.has_full_duration(other, members):
        return False
    return (members[0].starts_at or 0.0) > context.now


def _move(neighbor: Neighbor, context: PlacerContext) -> Placed | None:
    """What the spec leaves to the node, a GPU's share or a whole machine, must not shrink."""
    other, members = neighbor
    largest = max(members, key=lambda member: member.capacity_milli)
    same_size = changed(other, spec=updated(other.spec, amounts=bookings.held_amounts(largest).amounts))
    moved = Inline().place(same_size, context)
    if isinstance(moved, Pending) or any(len(each.devices) < len(largest.devices) for each in moved.allocations):
        return None
    return moved


def _describe_neighbor(resource: Reservation, neighbor: Neighbor) -> str:
    other, members = neighbor
    name = f"reservation {other.name}" if other.project == resource.project else "a reservation in another project"
    nodes = ", ".join(sorted({member.node for member in members}))
    return f"{name} is booked on {nodes} from {rfc3339(members[0].starts_at or 0.0)}"


def _describe_rejection(resource: Reservation, extension: Extension, context: PlacerContext) -> str:
    nodes = {member.node for member in extension.members}
    for rejection in plan(reservation_request(resource, context.now), context.fleet, context.policy).rejections:
        if rejection.node in nodes:
            return f"{rejection.node} {rejection.text}"
    return f"other jobs need its capacity on {', '.join(sorted(nodes))}"
