"""Records that a job has had to wait during its project's reservation, and what keeps a waiting job off the nodes.

The holder has accepted the reservation's end for a job that starts when it is submitted, or when the reservation
begins. A job that starts later may have only minutes left, so it stays out if it would be cut short.
"""

from __future__ import annotations

import math

from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.scheduling.conversions import claim_of
from rmctl.controllers.scheduling.loans import claim_inside
from rmctl.controllers.scheduling.placement_requests import requests_of
from rmctl.placement import Claim, PoolPolicy
from rmctl.placement.explain.explanation import find_obstacle, is_closed_by_drain, is_reservation_closed_by_drain
from rmctl.placement.request import project_of
from rmctl.placement.reservations import find_short_share
from rmctl.resources.instants import whole_milliseconds
from rmctl.resources.kinds.job import ClosedBy
from rmctl.resources.kinds.reservation import names_as_holder
from rmctl.resources.records.allocation import DRAINING, names_projects
from rmctl.resources.values import changed

MAX_HANDOVER_SECONDS = 600.0
"""Longer than a member's job can take to give way. Beyond it, a wait counts whatever its cause, such as an outage."""


def record_earlier_wait(builder: DecisionBuilder) -> DecisionBuilder:
    """Record a wait for something other than capacity, before the job is placed."""
    job = builder.job
    status = job.status
    if not builder.view.reservations or status.node is not None:
        return builder
    if status.phase == "dormant" or (status.wait is not None and status.wait.reason == "WaitingForJob"):
        return record_wait(builder)
    if (start := job.spec.start_date_time) is not None and job.created_at < start <= builder.now + MAX_HANDOVER_SECONDS:
        builder = record_wait(builder, before=start)
    overdue = builder.now - MAX_HANDOVER_SECONDS
    if job.is_queued and (status.waiting_since or math.inf) < overdue:
        return record_wait(builder, before=overdue)
    return builder


def record_wait(builder: DecisionBuilder, before: float = math.inf) -> DecisionBuilder:
    """Record that the job has waited during its project's active reservations that began before this time."""
    starts = (booking.start or 0.0 for booking in _list_open_bookings(builder))
    latest = max((start for start in starts if start < before), default=None)
    return builder if latest is None else builder.with_status(waited_in_reservation=whole_milliseconds(latest))


def _list_open_bookings(builder: DecisionBuilder) -> list[Claim]:
    """Return the project's active bookings that may still take the job, even if their end would be its end too."""
    job = builder.job
    if not (builder.view.reservations and job.spec.ends_if_preempted and job.spec.states_time_limit):
        return []
    waited = builder.status.waited_in_reservation
    return [
        booking
        for booking in builder.view.fleet.held_for(names_as_holder(job.ref))
        if names_projects(booking.holder) and project_of(booking.owner) == job.project
        if (booking.start or 0.0) <= builder.now < (booking.end or math.inf)
        if waited is None or waited < whole_milliseconds(booking.start or 0.0)
    ]


def report(builder: DecisionBuilder) -> DecisionBuilder:
    return report_if_waiting(builder, is_waiting=builder.needs_capacity)


def report_if_waiting(builder: DecisionBuilder, *, is_waiting: bool) -> DecisionBuilder:
    """`is_waiting` says whether the job, or another slot of its array, has just failed to get capacity."""
    view = builder.view
    if not is_waiting or view.pool is None:
        return builder if builder.status.closed_by is None else builder.with_status(closed_by=None)
    policy = view.provisioner(view.pool).policy
    if (bookings := _list_open_bookings(builder)) and not _awaits_handover(builder, bookings, policy):
        builder = record_wait(builder).requeue_at(builder.now)  # the queue has yet to give this as the reason
    closed_by = _find_closure(builder, policy)
    return builder if closed_by == builder.status.closed_by else builder.with_status(closed_by=closed_by)


def _awaits_handover(builder: DecisionBuilder, bookings: list[Claim], policy: PoolPolicy) -> bool:
    """Return True if the job can start in a reservation once borrowers and overdue jobs have left it."""
    fleet = builder.view.fleet
    nodes = filter(None, map(fleet.node, {booking.node for booking in bookings}))
    claims = (claim for node in nodes for claim in node.claims.values() if not claim.is_booking)
    leaving = [claim.allocation for claim in claims if claim.borrowed or not claim.overlaps(builder.now, None)]
    with fleet.without(leaving), fleet.with_claims([claim_of(allocation) for allocation in builder.reserved]):
        requests = requests_of(changed(builder.job, status=builder.status), fleet, builder.now)
        return bool(claim_inside(requests, fleet, policy, builder.view.turn))


def _find_closure(builder: DecisionBuilder, policy: PoolPolicy) -> ClosedBy | None:
    fleet = builder.view.fleet
    index = fleet.index(builder.job.spec.pool)
    is_draining = builder.view.turn is not None and any(DRAINING in node.no_schedule for node in index.members.values())
    if not (index.timed or index.irregular or is_draining):
        return None
    requests = requests_of(changed(builder.job, status=builder.status), fleet, builder.now)
    if is_reservation_closed_by_drain(requests[0], fleet):
        return "Maintenance"
    queue = builder.status.queue
    if queue is not None and queue.limit is not None:  # its own reservation may be what uses up the limit
        share = find_short_share(requests[0], fleet)
        return None if share is None or share.shared else "Reservation"
    if obstacle := find_obstacle(requests, fleet, policy):
        return "Maintenance" if obstacle.is_drain else "Reservation"
    return "Maintenance" if is_closed_by_drain(requests[0], fleet) else None
