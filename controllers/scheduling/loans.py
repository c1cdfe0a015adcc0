"""The terms on which a preemptible job borrows capacity from a reservation."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from rmctl.controllers.scheduling.turn import Turn
from rmctl.controllers.workloads.disruption.stop_time import warning_seconds
from rmctl.placement import Claim, FleetView, PoolPolicy, Request, claim_for
from rmctl.placement.gang import place_all
from rmctl.placement.loans import find_lender
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.records.allocation import Allocation, names_projects

STOP_MARGIN_SECONDS = 5.0
"""The time for a stop command to arrive, and for the exit to be reported."""
MIN_LOAN_SECONDS = 10.0


def earliest_return(spec: JobSpec, now: float | None, protected_until: float | None = None) -> float | None:
    """Return the earliest time by which an instance that is placed now can have left, or None if it never borrows."""
    if not spec.preemptible or now is None:
        return None
    runs_until = max(now, spec.start_date_time or now) + MIN_LOAN_SECONDS
    return max(runs_until, protected_until or now) + notice_seconds(spec)


def gives_way_at(spec: JobSpec, allocation: Allocation) -> float | None:
    """Return when the job must be told to stop, or None if the allocation is not borrowed."""
    if allocation.tenure != "borrowed" or allocation.ends_at is None:
        return None
    return allocation.ends_at - notice_seconds(spec)


def is_loan_due(spec: JobSpec, allocation: Allocation, now: float) -> bool:
    due = gives_way_at(spec, allocation)
    return due is not None and due <= now


def notice_seconds(spec: JobSpec) -> float:
    return warning_seconds(spec) + spec.stop_grace_seconds + STOP_MARGIN_SECONDS


def list_loans(bookings: Iterable[Claim], fleet: FleetView) -> list[Claim]:
    """Return the claims of the jobs that are borrowing from these bookings, or have yet to return a loan."""
    loans = {}
    for booking in bookings:
        node = fleet.node(booking.node)
        for claim in () if node is None else node.claims.values():
            if not claim.borrowed:
                continue
            if claim.reservation == booking.reservation or (not claim.inside and find_lender(claim, node) == booking):
                loans[claim.allocation] = claim
    return list(loans.values())


def claim_inside(requests: Sequence[Request], fleet: FleetView, policy: PoolPolicy, turn: Turn | None) -> list[Claim]:
    """Return a job's claims if it could start in one of its reservations now, within its project's limits."""
    # A job that could not finish in the reservation needs the node afterwards, when it may be held for another.
    held = turn.held_claims() if turn is not None and requests[0].avoids_cut else []
    with fleet.with_claims(held):
        members = place_all(requests, fleet, policy).members
    if not members or (inside := members[0].inside) is None:
        return []
    if turn and turn.exceeded_limit(requests[0], turn.charges(fleet).expected(requests), fleet, inside=inside):
        return []
    pairs = zip(requests, members, strict=True)
    return [claim_for(each, at.node, f"holder/{each.owner}", at.devices, at.inside) for each, at in pairs]


def awaits_recall(requests: Sequence[Request], fleet: FleetView, policy: PoolPolicy, turn: Turn) -> bool:
    """Return True if only borrowers keep a job out of its project's reservation, which will send them away."""
    held = (booking for booking in fleet.held_for(requests[0].holders) if names_projects(booking.holder))
    loans = list_loans((booking for booking in held if (booking.start or 0.0) <= turn.now), fleet)
    if not loans:
        return False
    with fleet.without([loan.allocation for loan in loans]):
        return bool(claim_inside(requests, fleet, policy, turn))
