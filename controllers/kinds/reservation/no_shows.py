"""Counts for how long a project's reservation has been unused, and releases a member's at the pool's limit."""

from __future__ import annotations

import math
from dataclasses import replace

from rmctl.controllers.kinds.reservation import bookings, reports
from rmctl.controllers.kinds.reservation.view import ReservationView
from rmctl.controllers.runtime.decision import Decision
from rmctl.placement.filters import accepts_some_tenant
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.reservation import Reservation, ReservationStatus, Unused
from rmctl.resources.model import updated
from rmctl.resources.names import PERSONAL_PREFIX
from rmctl.resources.records.event import Event

COUNT_INTERVAL_SECONDS = 60.0
MAX_GAP_SECONDS = 2 * COUNT_INTERVAL_SECONDS
"""After a longer gap, the server was stalled, the reservation was paused, or the clock has jumped."""


def report(resource: Reservation, view: ReservationView, decision: Decision, now: float) -> Decision:
    """Add the unused time to the decision, or replace the decision with a release."""
    status = decision.status
    if not isinstance(status, ReservationStatus) or status.phase != "active" or not resource.spec.for_project:
        return decision
    if _is_used(resource, view):
        return decision
    before = resource.status.unused or Unused()
    if _is_excused(status, view):
        paused = updated(status, unused=Unused(seconds=before.seconds))
        return replace(decision, status=paused).requeued_within(COUNT_INTERVAL_SECONDS)
    unused = _count(before, view.server_started_at, now)
    limit = _find_limit(resource, view)
    if limit is None or unused.seconds_at(now) < limit / 2:
        unused = updated(unused, releases_at=None)
    elif (announced := unused.releases_at) is None:
        # The holder always gets half of the limit to react, even if the limit is new.
        releases_at = float(math.ceil(now + max(limit - unused.seconds_at(now), limit / 2)))
        unused = updated(unused, releases_at=releases_at)
        warning = Event("ReservationUnused", f"is unused, and {_describe_release(releases_at)}", "Warning")
        decision = replace(decision, events=(*decision.events, warning))
    elif unused.seconds_at(announced) < limit - 1:  # the limit was raised
        unused = updated(unused, releases_at=float(math.ceil(now + limit - unused.seconds_at(now))))
    elif announced <= now:
        return _release(resource, view, limit, now)
    if unused.releases_at is not None:
        ready, *others = status.conditions
        ready = updated(ready, message=f"{ready.message}; it {_describe_release(unused.releases_at)}")
        status = updated(status, conditions=(ready, *others))
        decision = decision.requeued_within(unused.releases_at - now)
    elif limit is not None:
        decision = decision.requeued_within(max(limit / 2 - unused.seconds_at(now), 0.01))
    next_count = (unused.counted_at or now) + COUNT_INTERVAL_SECONDS
    return replace(decision, status=updated(status, unused=unused)).requeued_within(max(next_count - now, 0.01))


def _is_used(resource: Reservation, view: ReservationView) -> bool:
    """A job enqueues its reservations when it gets or releases capacity, so none is too short to be seen."""
    inside = map(view.fleet.claim, bookings.allocations_inside(resource, view.allocations, view.fleet))
    users = [claim.devices for claim in inside if claim is not None and not claim.borrowed]
    residents = (each.allocation for each in view.holder.residents if each.allocation.inside == resource.uid)
    has_devices = [*map(bool, users), *(bool(each.devices) for each in residents)]
    return any(has_devices) if resource.spec.devices else bool(has_devices)


def _is_excused(status: ReservationStatus, view: ReservationView) -> bool:
    """Return True if the holder is trying to use the reservation, or could not."""
    nodes = (view.fleet.node(held.node) for held in status.allocations)
    is_closed = any(node is None or not accepts_some_tenant(node.no_schedule) for node in nodes)
    return view.holder.is_awaited or is_closed or bookings.is_damaged(view.allocations, view.fleet, view.lost)


def _count(before: Unused, server_started_at: float, now: float) -> Unused:
    """Drop an interval in which the server may have been down. A warning's date is then no longer valid."""
    counted_at = before.counted_at
    if counted_at is None or counted_at < server_started_at or not 0 <= now - counted_at <= MAX_GAP_SECONDS:
        return Unused(seconds=before.seconds, counted_at=now)
    if now - counted_at < COUNT_INTERVAL_SECONDS:
        return before
    return updated(before, seconds=round(before.seconds_at(now), 3), counted_at=now)


def _find_limit(resource: Reservation, view: ReservationView) -> int | None:
    queue = None if view.pool is None else view.pool.spec.queue
    if queue is None or queue.member_reservations is None or not resource.project.startswith(PERSONAL_PREFIX):
        return None
    return queue.member_reservations.max_unused_seconds


def _describe_release(at: float) -> str:
    return f"will be released at {rfc3339(at)} unless a job uses it"


def _release(resource: Reservation, view: ReservationView, limit: int, now: float) -> Decision:
    message = f"was released, because no job had used it for {format_duration(limit)}"
    expired = reports.expire(resource, view, message)
    assert isinstance(expired.status, ReservationStatus)
    event = Event("ReservationReleased", message, "Warning")
    return replace(expired, status=updated(expired.status, end=now), events=(event,))
