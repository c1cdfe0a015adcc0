"""Has the edge hold an entry's requests while its last ready job is being updated, restarted or moved.

The job sets `status.holdUntil`, which its bundle copies to the entry's routes. The stop then waits for the edge to
confirm, as it does for any other backend: see `delisting`. So does a handover's pause: see `moves.pause_delay`.
"""

from __future__ import annotations

from rmctl.controllers.kinds.job.core import instances
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import Running
from rmctl.controllers.kinds.job.core.life import REPLACEABLE
from rmctl.controllers.kinds.job.stop import open_requests
from rmctl.controllers.workloads.disruption.policy import is_serving
from rmctl.controllers.workloads.peers import is_listed_as_ready
from rmctl.resources import conditions
from rmctl.resources.durations import format_duration
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.route import DEFAULT_HOLD_SECONDS, LONGEST_HOLD_SECONDS, Route
from rmctl.resources.names import job_display_name
from rmctl.resources.records.event import Event
from rmctl.resources.records.messages import abridged
from rmctl.resources.values import changed

RESTARTING_PHASES = ("stopping", "pending", "starting", "running")
MAX_NAMED_ROUTES = 3
CHECKPOINT_SECONDS = 10.0
"""An instance that takes longer to pause may be blocked until its next request, so the hold ends."""


def begin_or_cancel(builder: DecisionBuilder) -> DecisionBuilder:
    """Begin a hold if this reconcile ends, or prepares to pause, the entry's last ready instance, or call one off."""
    job = builder.job
    hold_until = builder.status.hold_until
    if hold_until is None and not (job.spec.routed and (builder.draining or _begins_cutover(builder))):
        return builder
    seconds = max((route.spec.max_hold_seconds for route in open_requests.own_routes(builder)), default=0)
    previous = instances.wanted(job.uid, job.status)
    state = builder.states.get(previous)
    if not seconds or not _will_restart(builder) or _has_failed(builder, previous):
        return _without_hold(builder)
    was_ready = isinstance(state, Running) and state.row.state == "ready" and state.row.ready
    is_leaving = previous in builder.draining and builder.wanted_life != "serving"
    if was_ready and (is_leaving or _begins_cutover(builder)) and _is_last_backend(builder):
        builder = builder.with_status(
            hold_since=builder.now, hold_instance=None if _begins_cutover(builder) else previous
        )
        return builder.with_status(hold_until=_latest_end(builder))
    move = builder.active_move
    if move is not None and move.phase == "cutover" and move.pause_at is not None and not move.position_stored:
        if builder.now >= move.pause_at + CHECKPOINT_SECONDS:
            return _without_hold(builder)
        builder = builder.requeue_at(move.pause_at + CHECKPOINT_SECONDS)
    if hold_until is None or builder.now >= hold_until:
        return _end(builder)
    return builder.with_status(hold_until=min(hold_until, _latest_end(builder)))


def _without_hold(builder: DecisionBuilder) -> DecisionBuilder:
    return builder.with_status(hold_until=None, hold_since=None, hold_instance=None)


def _latest_end(builder: DecisionBuilder) -> float:
    """An explicit `holdSeconds` counts from the start of the hold, and the default from the old instance's exit."""
    since = min(builder.status.hold_since or builder.now, builder.now)  # the clock may have been set back
    old = builder.view.instance(builder.status.hold_instance or "")
    ends = []
    for route in open_requests.own_routes(builder):
        if route.spec.hold_seconds is not None:
            ends.append(since + route.spec.hold_seconds)
        elif route.spec.forwards_http and old is not None and old.alive:
            ends.append(since + LONGEST_HOLD_SECONDS)
        else:
            ends.append(builder.now + route.spec.max_hold_seconds)
    return max(ends)


def _begins_cutover(builder: DecisionBuilder) -> bool:
    before = builder.job.status.move
    move = builder.status.move
    return move is not None and move.phase == "cutover" and (before is None or before.phase != "cutover")


def _has_failed(builder: DecisionBuilder, instance: str) -> bool:
    """A handover continues without its old instance, once that has reported its position."""
    move = builder.active_move
    has_handed_over = move is not None and move.position_stored and instance == move.source
    return builder.life(instance) in REPLACEABLE and not (has_handed_over or builder.view.expects_undo)


def _will_restart(builder: DecisionBuilder) -> bool:
    job = builder.job
    is_stopped = job.spec.placing_stopped and not builder.view.expects_undo
    return job.spec.active and not (job.deleting or is_stopped or builder.is_urgent)


def _is_last_backend(builder: DecisionBuilder) -> bool:
    """A route that is still holding has not seen yet that this job's previous restart is over."""
    name = job_display_name(builder.job.name)
    routes = [route.spec for route in open_requests.own_routes(builder)]
    is_routed = any(route.hold_until or name in (place.job for place in route.backends) for route in routes)
    return is_routed and not has_ready_fellow(builder)


def has_ready_fellow(builder: DecisionBuilder) -> bool:
    return any(map(is_listed_as_ready, _fellows(builder)))


def _fellows(builder: DecisionBuilder) -> list[Job]:
    """Return the entry's other jobs in the same replica."""
    spec = builder.job.spec
    return [job for job in builder.view.sibling_jobs if (job.spec.entry, job.spec.role) == (spec.entry, spec.role)]


def covers(builder: DecisionBuilder, route: Route) -> bool:
    """Return True if the route holds requests, or is about to, for this job or another one of its entry."""
    statuses = (builder.status, *(job.status for job in _fellows(builder)))
    return bool(route.spec.max_hold_seconds) and any(status.hold_until is not None for status in statuses)


def settle(builder: DecisionBuilder) -> DecisionBuilder:
    """End the hold once the job is ready, or is no longer on its way there, not even through an undo."""
    status = builder.status
    if status.hold_until is None:
        return builder
    unschedulable = conditions.find(status.conditions, "Unschedulable")
    is_stuck = status.phase not in RESTARTING_PHASES or (unschedulable is not None and unschedulable.status == "True")
    if (is_stuck and not builder.view.expects_undo) or is_serving(changed(builder.job, status=status)):
        return _end(builder)
    return builder.requeue_at(status.hold_until)


def _end(builder: DecisionBuilder) -> DecisionBuilder:
    """End the hold, which lasts as long as the most patient route's, and name the routes whose own has expired."""
    hold_until = builder.status.hold_until
    ended = _without_hold(builder)
    if hold_until is None or has_ready_fellow(builder):
        return ended
    since = builder.status.hold_since or hold_until - DEFAULT_HOLD_SECONDS
    routes = (route.spec for route in open_requests.own_routes(builder) if route.spec.max_hold_seconds)
    ends = {route.claim: since + route.hold_seconds if route.hold_seconds else hold_until for route in routes}
    expired = [f"{claim} ({format_duration(round(end - since))})" for claim, end in ends.items() if end <= builder.now]
    if not expired:
        return ended
    remedy = "Raise holdSeconds, or run a second job with `count`"
    if builder.status.phase == "stopping":
        remedy = "Its old instance was still stopping: make it exit sooner after SIGTERM"
        if hold_until - since < LONGEST_HOLD_SECONDS:
            remedy += ", or remove holdSeconds"
    message = f"was not ready within the hold of {abridged(expired, MAX_NAMED_ROUTES)}, so requests got 503. {remedy}"
    return ended.adding(events=(Event("HoldExpired", message, "Warning"),))
