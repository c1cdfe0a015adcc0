"""Moves a job off its node without a migration, after a drain, an ended reservation or a failed boot."""

from __future__ import annotations

import math

from rmctl.controllers.kinds.job.core import effects, exits
from rmctl.controllers.kinds.job.core.conversions import deadline_of
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder, is_draining_node
from rmctl.controllers.kinds.job.core.instances import NotStarted, Running, StartSent, StartUnknown
from rmctl.controllers.kinds.job.gate import gate
from rmctl.controllers.kinds.job.place import tenure
from rmctl.controllers.kinds.job.stop.warning import has_warning
from rmctl.controllers.workloads.disruption.policy import Request
from rmctl.resources.job_classes import runs_once
from rmctl.resources.names import job_ref
from rmctl.resources.records.allocation import OLD_AGENT, Allocation
from rmctl.resources.records.event import Event


def leave_ended_reservation(builder: DecisionBuilder) -> DecisionBuilder:
    """Replace the desired instance with a new attempt once its reservation has ended."""
    allocation = live_allocation(builder)
    if allocation is None or not allocation.must_vacate(builder.now):
        return builder
    reservation = builder.status.reservation
    is_on_time = reservation is None or reservation.until in (allocation.ends_at, deadline_of(builder, allocation))
    end = "has ended" if is_on_time else "was preempted"
    reason = f"its reservation on {allocation.node} {end}"
    preempted = exits.unreported(builder, allocation.node, "preempted", reason)
    return gate.end_instance(builder, Request("eviction"), successor=preempted).builder


def warn_of_end(builder: DecisionBuilder) -> DecisionBuilder:
    """Send the warning signal ahead of the job's end time or its reservation's end, as ahead of a time limit."""
    warning = builder.job.spec.warning
    allocation = None if warning is None else live_allocation(builder)
    if warning is None or allocation is None or not isinstance(builder.wanted_state, Running):
        return builder
    if not has_warning(builder, allocation.instance):  # the signal would kill it
        return builder
    reserved_until = deadline_of(builder, allocation)
    if reserved_until is not None and not tenure.outlasts(builder, reserved_until):
        reserved_until = None
    for end in filter(None, (reserved_until, builder.job.spec.end_date_time)):
        due = end - warning.seconds
        if due <= (builder.status.started_at or builder.now):  # it may have no handler yet, so the stop warns it
            continue
        if builder.now < due:
            return builder.requeue_at(due)
        effect = effects.warning(builder.job, allocation, end)
        if effect.key in builder.view.effects:
            return builder
        if end == builder.job.spec.end_date_time or not tenure.may_outlive(builder, allocation):
            return builder.adding(effects=(effect,))
    return builder


def leave_failed_machine(builder: DecisionBuilder) -> DecisionBuilder:
    """Reschedule the job, without counting a restart, if the machine it is waiting for will not be ready in time."""
    allocation = live_allocation(builder)
    problem = "" if allocation is None else builder.view.node(allocation.node).failed_machine
    if allocation is None or not problem or not isinstance(builder.wanted_state, NotStarted | StartSent | StartUnknown):
        return builder
    event = Event("JobUpdated", f"is leaving {allocation.node}: {problem}", "Warning")
    return gate.end_instance(builder, Request("notRunning"), event=event).builder


def leave_drained_node(builder: DecisionBuilder) -> DecisionBuilder:
    """Move the job off a draining node without a migration.

    A running job is evicted when a forced drain times out or, if it cannot move, early enough for its whole stop.
    Before that, a job leaves only if it is stopped or has not started yet.

    Leaving does not count as a restart. A node service stays until its machine is terminated.
    """
    allocation = live_allocation(builder)
    if allocation is None or allocation.service or _may_have_finished(builder, allocation.node):
        return builder
    due = math.inf
    if isinstance(builder.wanted_state, Running) and _is_stuck(builder, allocation.node):
        due = begins_at(builder, allocation.node, is_warned=has_warning(builder, allocation.instance))
    if allocation.node in builder.view.evicting or builder.now >= due:
        evicted = exits.eviction(builder, allocation.node)
        return gate.end_instance(builder, Request("eviction"), successor=evicted, deferred=None).builder
    if not is_draining_node(builder, allocation.node):
        return builder
    builder = builder.requeue_at(due if math.isfinite(due) else None)
    if not builder.job.spec.active:
        event = Event("JobUpdated", f"is stopped and is leaving {allocation.node}, which is draining")
        return gate.end_instance(builder, Request("stoppedJob"), event=event).builder
    is_booting = bool(builder.view.node(allocation.node).machine)  # start attempts cannot have reached it
    node = builder.view.fleet.node(allocation.node)
    is_too_old = node is not None and OLD_AGENT in node.no_schedule  # the start would be deferred for good
    if builder.wanted_life == "unsent" or ((is_booting or is_too_old) and isinstance(builder.wanted_state, StartSent)):
        event = Event("JobUpdated", f"has not started and is leaving {allocation.node}, which is draining")
        return gate.end_instance(builder, Request("notRunning"), event=event).builder
    return builder


def _may_have_finished(builder: DecisionBuilder, node: str) -> bool:
    """No stop can reach a silent node, so finite work is evicted only if it is still running when the node returns."""
    is_awaited = builder.wanted_life == "unheard" and builder.view.node(node).terminating_since is None
    return is_awaited and runs_once(builder.job.spec, builder.view.awaited_entries)


def begins_at(builder: DecisionBuilder, node: str, *, is_warned: bool = True) -> float:
    """Return when an eviction has to begin for the job to get all of its warning's time and its grace period."""
    spec = builder.job.spec
    warning_seconds = spec.warning.seconds if spec.warning is not None and is_warned else 0.0
    return builder.view.eviction_time(node, spec.stop_grace_seconds) - warning_seconds


def _is_stuck(builder: DecisionBuilder, node: str) -> bool:
    """Return True if the node's drain has found no way to move the job."""
    drain = builder.view.drains.get(node)
    if drain is None or builder.active_move is not None:
        return False
    stuck = (job_ref(entry.job_id, entry.project) for entry in drain.status.jobs if entry.status == "stuck")
    return builder.job.ref in stuck


def live_allocation(builder: DecisionBuilder) -> Allocation | None:
    allocation = builder.wanted_allocation
    if allocation is None or builder.job.deleting or builder.wanted_life == "ended":
        return None
    return allocation
