"""Delays a handover's pause until the edge has stopped sending requests to the old instance, which would not answer.

The job is unready from the start of `cutover`, so its routes turn to the entry's other jobs, or hold their requests.
A route enqueues the job once every proxy has confirmed that.
"""

from __future__ import annotations

from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.moves import record as move_record
from rmctl.controllers.kinds.job.stop import delisting, open_requests, request_hold
from rmctl.resources.durations import format_duration
from rmctl.resources.kinds.job import Move
from rmctl.resources.kinds.route import SHARE_OF_HOLD, Route
from rmctl.resources.names import job_display_name


def schedule_pause(builder: DecisionBuilder) -> DecisionBuilder:
    """Set the move's `pauseAt`. Call this in `cutover`, until the pause has been issued."""
    move = move_record.current_move(builder)
    now = builder.now
    routes = _routes_to_leave(builder, move)
    if move.pause_at is None and not routes:
        return builder
    seconds = _timeout_seconds(builder, move, routes) if routes else delisting.RELOAD_SECONDS
    pause_at = now + seconds if move.pause_at is None else min(move.pause_at, now + seconds)
    names = tuple(str(route.ref) for route in routes)
    if now < pause_at:
        reason = f"the pause is waiting for {', '.join(names)} to reload without its address" if names else ""
        return move_record.with_fields(builder, pause_at=pause_at, reason=reason).requeue_at(pause_at)
    if names:
        action = f"pausing its output on {move.source_node}"
        limit = format_duration(seconds)
        builder = delisting.warn_of_timeout(builder, action, names, limit)
    return move_record.restart_timeout(move_record.with_fields(builder, pause_at=now, reason=""))


def is_delaying(builder: DecisionBuilder, move: Move) -> bool:
    """Return True if the pause has yet to be issued. The phase's timeout runs only from then."""
    return move.phase == "cutover" and move.pause_at is not None and f"pause/{move.number}" not in builder.view.effects


def _routes_to_leave(builder: DecisionBuilder, move: Move) -> list[Route]:
    """A route that can neither hold requests nor use another job keeps the old instance, so waiting would not help."""
    source = (job_display_name(builder.job.name), move.source_node)
    return [
        route
        for route in open_requests.own_routes(builder)
        if any((place.job, place.node) == source for place in (*route.spec.backends, *route.status.in_use))
        if route.spec.max_hold_seconds or request_hold.has_ready_fellow(builder)
    ]


def _timeout_seconds(builder: DecisionBuilder, move: Move, routes: list[Route]) -> float:
    """Leave the handover itself most of the hold, and of the time until the job loses its node."""
    limits = [max(open_requests.latest_sigterm(builder, move.source, move.source_node) - move.steps[-1].started_at, 0)]
    if not request_hold.has_ready_fellow(builder):
        limits += (route.spec.max_hold_seconds for route in routes)
    return round(min(delisting.SIGNAL_TIMEOUT_SECONDS, SHARE_OF_HOLD * min(limits)), 3)
