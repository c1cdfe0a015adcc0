"""Delays a stop until the replica's jobs that depend on this one, and are stopping too, have exited.

The cause that is named to the gate decides whether a stop waits at all. The wait follows the instance's delisting, and
precedes the wait for its open requests.
"""

from __future__ import annotations

import math

from rmctl.controllers.kinds.job.core import instances
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import Running
from rmctl.controllers.kinds.job.stop import open_requests
from rmctl.controllers.workloads.disruption.policy import Request, find_own_wait
from rmctl.controllers.workloads.disruption.stop_chain import StopChain
from rmctl.controllers.workloads.disruption.stop_time import dependents_seconds
from rmctl.controllers.workloads.expansion.bundle_jobs import INSTANCE_FINALIZER, run_fingerprint
from rmctl.resources import conditions
from rmctl.resources.instants import whole_milliseconds
from rmctl.resources.kinds.job import Job, PendingStop
from rmctl.resources.model import updated
from rmctl.resources.names import Ref, job_display_name
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.event import Event

MARGIN_SECONDS = 15.0
"""The time allowed per dependent, beyond its longest stop, for its delisting and for the report of its exit."""


def hold_stops(builder: DecisionBuilder) -> DecisionBuilder:
    """Add the instances that are waiting for dependents to `status.pendingStops`, which `delisting` has just set."""
    before = {stop.instance: stop for stop in builder.job.status.pending_stops}
    ordered = builder.ordered | {instance for instance, stop in before.items() if stop.ordered}
    is_running = any(isinstance(builder.states.get(instance), Running) for instance in ordered)
    if not is_running or not any(other.spec.after for other in builder.view.sibling_jobs):
        return builder
    pending = {stop.instance: stop for stop in builder.status.pending_stops}
    for allocation in builder.view.allocations:
        instance = allocation.instance
        if instance in ordered and instance in pending:
            pending[instance] = updated(pending[instance], ordered=True)
        elif instance in ordered and _may_wait(builder, allocation):
            builder, stop = _wait(builder, allocation, before.get(instance))
            if stop is not None:
                pending[instance] = stop
    return builder.with_status(pending_stops=tuple(pending.values()))


def _may_wait(builder: DecisionBuilder, allocation: Allocation) -> bool:
    """Return True if the instance's process is running, has no stop command yet, and has not run out of time."""
    instance = allocation.instance
    state = builder.states[allocation.instance]
    if not isinstance(state, Running) or state.row.state not in ("running", "ready"):
        return False
    if instance in builder.protected_instances or instances.stops_of(builder.view, instance):
        return False
    terms = builder.status.preemption
    is_preempted = terms is not None and terms.preempted_for is not None
    is_demoted = builder.job.spec.is_demoted and builder.status.active_instance == instance
    return not (is_preempted or is_demoted) and builder.now < _latest_signal(builder, allocation)


def _latest_signal(builder: DecisionBuilder, allocation: Allocation) -> float:
    """Return the Unix time at which a forced drain, the job's end time or its reservation's end cuts the wait short."""
    drain = open_requests.latest_sigterm(builder, allocation.instance, allocation.node)
    return min(drain, builder.job.spec.end_date_time or math.inf, allocation.reserved_until or math.inf)


def _wait(
    builder: DecisionBuilder, allocation: Allocation, before: PendingStop | None
) -> tuple[DecisionBuilder, PendingStop | None]:
    """Return the builder and the instance's pending stop, which is None once the instance may be stopped."""
    job = builder.job
    view = builder.view
    node = allocation.node
    now = builder.now
    chain = StopChain.of(job, view.sibling_jobs, view.owner_entries)
    awaited = [other for other in chain.dependents(job) if _is_awaited(builder, other, node)]
    if not awaited:
        return builder, None
    names = tuple(sorted(job_display_name(other.name) for other in awaited))
    timeout = dependents_seconds(job, chain, MARGIN_SECONDS)
    # The deadline is stored, because a deletion removes the dependents that have exited, and so shortens the chain.
    deadline = now + timeout if before is None or before.deadline is None else before.deadline
    deadline = whole_milliseconds(max(deadline, min(view.server_started_at, now) + timeout))
    is_connected = view.node(node).connected
    if is_connected and now >= deadline:
        verb = "has" if len(names) == 1 else "have"
        message = f"is stopping on {node} although {', '.join(names)} {verb} not exited in time"
        return builder.adding(events=(Event("JobUpdated", message, "Warning"),)), None
    stop = PendingStop(
        instance=allocation.instance,
        since=now if before is None else before.since,
        drains=open_requests.may_drain(builder, allocation.instance),
        ordered=True,
        dependents=names,
        deadline=deadline if is_connected else None,  # no stop can reach the node, so the order can still be kept
    )
    until = min(stop.deadline or now + timeout, _latest_signal(builder, allocation))
    on = (*(other.ref for other in awaited), Ref("node", node), Ref("drain", node))
    return builder.waiting("Instance", *on, until=until), stop


def _is_awaited(builder: DecisionBuilder, dependent: Job, node: str) -> bool:
    """A dependent that is cut off on another node cannot be signalled, so waiting for it would not help."""
    status = dependent.status
    move = dependent.status.move
    if dependent.deleting and INSTANCE_FINALIZER not in dependent.finalizers:
        return False
    is_leaving = move is not None and move.phase == "stoppingSource"
    stops_on = move.source_node if move is not None and is_leaving else status.node
    if stops_on != node and _is_cut_off(dependent):
        return False
    if is_leaving or status.phase == "stopping" or status.pending_stops:
        return True
    return status.phase == "running" and _is_about_to_stop(builder, dependent, node)


def _is_cut_off(job: Job) -> bool:
    ready = conditions.find(job.status.conditions, "Ready")
    return (ready is not None and ready.reason == "NodeSilent") or bool(job.blocker_for("Deleting"))


def _is_about_to_stop(builder: DecisionBuilder, dependent: Job, node: str) -> bool:
    """Return True if the dependent's next reconcile will end its instance. It may come after this job's."""
    spec = dependent.spec
    status = dependent.status
    if dependent.deleting or status.cancellation is not None:
        return True
    volumes = (*filter(None, builder.view.volumes.values()), *builder.view.neighbor_volumes)
    if any(volume.status.hold and volume.name in spec.volumes.values() for volume in volumes):
        return True
    if spec.job_name in builder.job.spec.co_locate_with and status.node == node and _follows(builder, dependent, node):
        return True
    if spec.active:
        return False
    is_changed = run_fingerprint(spec) not in (status.run_fingerprint, status.pending_fingerprint)
    is_stopped_now = spec.restarted_at != status.restarted_at and is_changed
    is_drained = status.node == node and node in builder.view.drains
    return is_stopped_now or (is_drained and find_own_wait(dependent, Request("stoppedJob")) is None)


def _follows(builder: DecisionBuilder, dependent: Job, node: str) -> bool:
    """Return True if a co-located dependent has to leave the node with this job, in a move or to follow a volume."""
    move = dependent.status.move
    if builder.active_move is not None and move is not None and not move.is_finished:
        return move.ready
    has_data_left = any(volume.node != node and volume.status.is_moving for volume in builder.view.neighbor_volumes)
    return has_data_left and not dependent.spec.keeps_data
