"""Keeps a booking's promise to the running jobs that stay on a node when the booking leaves it."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from rmctl.controllers.fleet.changes import Amend, LedgerChange, Prolong, Release, Reserve
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.reservation import bookings, extension, holders
from rmctl.controllers.kinds.reservation.extension import Neighbor
from rmctl.controllers.kinds.reservation.holders import Resident
from rmctl.controllers.kinds.reservation.placers import Pending, Placed, PlacerContext
from rmctl.controllers.runtime.decision import Decision
from rmctl.controllers.scheduling.conversions import claim_of
from rmctl.placement import FleetView
from rmctl.placement.deadline import deadline
from rmctl.placement.loans import find_lender
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.reservation import Reservation, ReservationStatus, names_as_holder
from rmctl.resources.model import updated
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.values import changed

RETRY_SECONDS = 10.0
"""Freed capacity does not enqueue a booked reservation."""


class Dependents(NamedTuple):
    running: Sequence[Resident] = ()
    """The jobs that are running in this reservation."""
    arriving: Sequence[Resident] = ()
    """The jobs in earlier reservations on the booked nodes, which may continue in this one."""
    neighbors: Sequence[Neighbor] = ()
    """The reservations on the nodes of the jobs that an extension may have to cover."""


NO_DEPENDENTS = Dependents()


def observe(
    reader: FleetReader, resource: Reservation, members: Sequence[Allocation], residents: Sequence[Resident]
) -> Dependents:
    if not members:
        return NO_DEPENDENTS
    running = [each for each in residents if each.allocation.inside == resource.uid]
    _, end = resource.window(reader.now)
    left = (each.allocation for each in running if each.allocation.id in (resource.status.left_behind or ()))
    nodes = {job.node for job in left if (job.reserved_until or math.inf) < (end or math.inf)}
    arriving = []
    for ref in bookings.jobs_in_other_reservations(resource, members, reader.fleet()):
        if isinstance(job := reader.find(ref), Job):
            held = (each for each in reader.allocations(uid=job.uid) if each.inside != resource.uid)
            arriving += [Resident(each, job) for each in held if (each.reserved_until or 0.0) > reader.now]
    return Dependents(running, arriving, extension.list_neighbors(reader, resource, nodes))


def protect(
    resource: Reservation,
    members: Sequence[Allocation],
    dependents: Dependents,
    context: PlacerContext,
    decision: Decision,
) -> Decision:
    """Add to the decision what its jobs need in order to keep running for as long as they are booked."""
    status = decision.status
    if not isinstance(status, ReservationStatus):
        return decision
    is_edited = resource.status.booked_generation != resource.generation
    kept = [] if is_edited else _keep_later_ends(resource, dependents.running, decision)
    decision = _protect_outsiders(resource, members, dependents, context, decision)
    return replace(decision, ledger_changes=(*decision.ledger_changes, *kept))


def _keep_later_ends(resource: Reservation, running: Sequence[Resident], decision: Decision) -> list[Prolong]:
    """A returning booking gives its end to the jobs inside it, which may hold their capacity for longer by now."""
    booked = (each.allocation for each in decision.ledger_changes if isinstance(each, Reserve))
    ends = {member.node: member.ends_at for member in booked if member.uid == resource.uid}
    kept = []
    for job, _, _ in running:
        end = ends.get(job.node)
        if job.id in (resource.status.left_behind or ()) and end is not None and (job.reserved_until or 0.0) > end:
            kept.append(Prolong(job, job.ends_at))
    return kept


def _protect_outsiders(
    resource: Reservation,
    members: Sequence[Allocation],
    dependents: Dependents,
    context: PlacerContext,
    decision: Decision,
) -> Decision:
    status = decision.status
    assert isinstance(status, ReservationStatus)
    changes = [each for each in decision.ledger_changes if isinstance(each, Reserve | Release | Amend)]
    nodes = {held.node for held in status.allocations}
    outside = [each for each in dependents.running if nodes and each.allocation.node not in nodes]
    leaves = dependents.arriving and any(isinstance(change, Release) for change in changes)
    if not (outside or leaves):
        return decision
    # A job that its holder has dropped from the booking must not be extended beyond the holder's limits.
    is_forced = bookings.match_spec(resource, members) or bookings.is_damaged(members, context.fleet, ())
    before = {member.node for member in members} if is_forced else set()
    recorded = resource.status.left_behind or ()
    left = tuple(job.id for job, _, _ in outside if job.node in before or job.id in recorded)
    decision = replace(decision, status=updated(status, left_behind=left or None))
    if len(changes) < len(decision.ledger_changes):
        return decision  # what a preemption frees is known only after the commit
    trial = replace(context, fleet=_after(context.fleet, changes))
    amended = {change.before.id for change in changes if isinstance(change, Amend)}
    for resident in dependents.arriving if leaves else ():
        job = resident.allocation
        if job.id not in amended and ((is_forced and nodes) or job.owner.project != resource.project):
            kept = _keep_deadline(resident, context.fleet, trial.fleet)
            decision = replace(decision, ledger_changes=(*decision.ledger_changes, *kept))
    if status.booked_generation != resource.generation:
        return decision
    for resident in outside:
        decision = _cover(resource, resident, dependents.neighbors, trial, decision)
    return decision


def _after(fleet: FleetView, changes: Sequence[LedgerChange]) -> FleetView:
    fleet = fleet.copy()
    _apply(fleet, changes)
    return fleet


def _apply(fleet: FleetView, changes: Sequence[LedgerChange]) -> None:
    for change in changes:
        match change:
            case Release(allocation_id=name) if fleet.claim(name) is not None:
                fleet.drop_claim(name)
            case Reserve(allocation=allocation) | Amend(after=allocation):
                fleet.put_claim(claim_of(allocation))


def _deadline(job: Allocation, fleet: FleetView) -> float:
    return deadline(claim_of(job), fleet.held_for(names_as_holder(job.owner))) or math.inf


def _ending_at(job: Allocation, end: float) -> Allocation:
    return changed(job, ends_at=None if end == math.inf else end)


def _keep_deadline(resident: Resident, before: FleetView, after: FleetView) -> list[LedgerChange]:
    """Let the job itself hold the capacity on which it would have continued."""
    job = resident.allocation
    lender = find_lender(claim_of(job), after.node(job.node))
    booked_from = math.inf if lender is None else lender.start or 0.0
    end = min(_deadline(job, before), holders.expected_end(resident.job), booked_from)
    if end <= _deadline(job, after):
        return []
    changes: list[LedgerChange] = [Amend(job, _ending_at(job, end))]
    _apply(after, changes)
    return changes


def _cover(
    resource: Reservation, resident: Resident, neighbors: Sequence[Neighbor], context: PlacerContext, decision: Decision
) -> Decision:
    """Extend the job to the reservation's end, or else until it finishes, or else warn that it keeps its old end."""
    status, job = decision.status, resident.allocation
    assert isinstance(status, ReservationStatus)
    end = status.end or math.inf
    needed = min(end, holders.expected_end(resident.job))
    until = _deadline(job, context.fleet)
    if not job.is_reserved or job.must_vacate(context.now) or until >= needed:
        return decision
    outcome: Placed | Pending = Pending(f"the reservation has no booking on {job.node} any more")
    if job.id in (status.left_behind or ()) and job.owner.project == resource.project:
        for later in dict.fromkeys((end, needed)):
            outcome = _make_way(resource, job, later, neighbors, context)
            if isinstance(outcome, Placed):
                _apply(context.fleet, outcome.ledger_changes)
                changes = (*decision.ledger_changes, *outcome.ledger_changes)
                return replace(decision, ledger_changes=changes, enqueue=(*decision.enqueue, *outcome.wake))
    assert isinstance(outcome, Pending)
    name = holders.name_job(resource, resident.job)
    warning = f"{name} on {job.node} keeps its old end, {rfc3339(until)}: {outcome.reason}"
    return holders.with_warning(decision, warning).requeued_within(RETRY_SECONDS)


def _make_way(
    resource: Reservation, job: Allocation, end: float, neighbors: Sequence[Neighbor], context: PlacerContext
) -> Placed | Pending:
    """Return the changes that let the job keep its capacity until `end`."""
    trial = replace(context, fleet=context.fleet.copy())
    blocking = []
    while (lender := find_lender(claim_of(job), trial.fleet.node(job.node))) and (lender.start or 0.0) < end:
        neighbor = next((each for each in neighbors if each.reservation.uid == lender.reservation), None)
        if neighbor is None or any(trial.fleet.claim(each.id) != claim_of(each) for each in neighbor.members):
            return Pending(f"{job.node} is booked from {rfc3339(lender.start or 0.0)}")
        blocking.append(neighbor)
        _apply(trial.fleet, bookings.releases(neighbor.members))
    extended = Amend(job, _ending_at(job, end))
    _apply(trial.fleet, [extended])
    return extension.move_aside(resource, blocking, Placed((), (extended,)), trial)
