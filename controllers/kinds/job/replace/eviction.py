"""Moves a job off its node without a migration, after a drain, an ended reservation or a failed boot."""

from __future__ import annotations

from rmctl.controllers.kinds.job.core import effects, exits
from rmctl.controllers.kinds.job.core.conversions import deadline_of
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder, is_draining_node
from rmctl.controllers.kinds.job.core.instances import NotStarted, Running, StartSent, StartUnknown
from rmctl.controllers.kinds.job.gate import gate
from rmctl.controllers.kinds.job.place import tenure
from rmctl.controllers.kinds.job.stop.stopping import kill_time
from rmctl.controllers.workloads.disruption.policy import Request
from rmctl.resources.records.allocation import OLD_AGENT, Allocation
from rmctl.resources.records.event import Event
from rmctl.resources.values import changed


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


def warn_of_reservation_end(builder: DecisionBuilder) -> DecisionBuilder:
    """Send the warning signal ahead of a reservation's end that will stop the job, as ahead of a time limit."""
    warning = builder.job.spec.warning
    if warning is None or not isinstance(builder.wanted_state, Running):
        return builder
    allocation = live_allocation(builder)
    until = None if allocation is None else deadline_of(builder, allocation)
    if allocation is None or until is None or not tenure.outlasts(builder, until):
        return builder
    due = until - warning.seconds
    if due <= (builder.status.started_at or builder.now):  # it may have no handler yet, so the stop warns it instead
        return builder
    if builder.now < due:
        return builder.requeue_at(due)
    effect = effects.warning(builder.job, changed(allocation, ends_at=until))
    if effect.key in builder.view.effects or tenure.may_outlive(builder, allocation):
        return builder
    return builder.adding(effects=(effect,))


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

    A running job is evicted when a forced drain times out. Before that, a job leaves only if it is stopped or has not
    started yet. Leaving does not count as a restart. A node service stays until its machine is terminated.
    """
    allocation = live_allocation(builder)
    if allocation is None or allocation.service:
        return builder
    if allocation.node in builder.view.evicting:
        evicted = exits.eviction(builder, allocation.node)
        return gate.end_instance(builder, Request("eviction"), successor=evicted, deferred=None).builder
    if not is_draining_node(builder, allocation.node):
        return builder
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


def killed_instances(builder: DecisionBuilder) -> frozenset[str]:
    """Return the instances to kill because they have not stopped within the grace period after a forced drain."""
    kill_times = {node: kill_time(builder.view, node) for node in builder.view.evicting}
    overdue_nodes = {node for node, at in kill_times.items() if at is not None and builder.now >= at}
    remaining = (
        allocation
        for allocation in builder.view.allocations
        if allocation.node in overdue_nodes and not allocation.service
    )
    return frozenset(allocation.instance for allocation in remaining)


def live_allocation(builder: DecisionBuilder) -> Allocation | None:
    allocation = builder.wanted_allocation
    if allocation is None or builder.job.deleting or builder.wanted_life == "ended":
        return None
    return allocation
