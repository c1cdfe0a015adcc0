"""Tracks the cloud instances launched for a job, including their devices and the `machinesPerJobPerHour` limit.

A job is scheduled using the devices that the instance type declares, but is started with the devices that the instance
reports after booting.
"""

from __future__ import annotations

from collections.abc import Iterable

from rmctl.controllers.fleet.changes import AddNode
from rmctl.controllers.kinds.job.core.conversions import placement_request
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import Running
from rmctl.controllers.kinds.job.core.restart_policy import FAILURE, LOSS, RULES, completes
from rmctl.controllers.kinds.job.gate import gate
from rmctl.controllers.scheduling.provisioner import Assignment
from rmctl.controllers.workloads.disruption.policy import Request
from rmctl.placement import FleetView
from rmctl.placement.context import context_of
from rmctl.placement.filters import first_rejection
from rmctl.resources.durations import HOUR
from rmctl.resources.kinds.job import Launch
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.event import Event
from rmctl.resources.records.machine import are_planned


def identity(builder: DecisionBuilder, attempt: int) -> str:
    """Return the seed for a new node's name, so that a repeated reconcile does not launch a second instance."""
    return f"{builder.job.uid} {builder.status.next_run_generation} {attempt}"


def charge(builder: DecisionBuilder) -> DecisionBuilder:
    """Update which launches count towards `machinesPerJobPerHour`, based on the last exit and rejected starts."""
    if not builder.status.launches:
        return builder
    charged = (_charged(builder, launch) for launch in builder.status.launches)
    return _with_launches(builder, [launch for launch in charged if launch is not None])


def record(builder: DecisionBuilder, assignment: Assignment) -> DecisionBuilder:
    """Record the cloud instance that the job was assigned to, and launch it if it is new.

    If the job returns to an instance that was launched for it earlier, that launch no longer counts towards the limit.
    """
    if assignment.machine is not None:
        builder = builder.adding(changes=(AddNode(assignment.machine),))
    return record_node(builder, assignment.placed.node, is_new=assignment.machine is not None)


def needs_boot(name: str, fleet: FleetView) -> bool:
    node = fleet.node(name)
    return node is None or not node.booted


def forget_awaited_node(builder: DecisionBuilder) -> DecisionBuilder:
    """Once the job is running, its next placement starts from the first tier again."""
    name = builder.status.awaited_node
    if name is None or builder.active_move is not None or not isinstance(builder.wanted_state, Running):
        return builder
    node = builder.view.fleet.node(name)
    return builder.with_status(awaited_node=None) if node is None or node.booted else builder


def record_node(builder: DecisionBuilder, node: str, *, is_new: bool) -> DecisionBuilder:
    """Record that the job was assigned to this node, if it is a spare or an instance that was launched for the job."""
    if needs_boot(node, builder.view.fleet) and builder.job.spec.tasks is None:
        builder = builder.with_status(awaited_node=node)
    previous = builder.status.launches
    if takes_spare(builder, node):
        is_unbounded = builder.job.spec.tasks is not None and builder.job.spec.count is None  # a spare per task
        taken = Launch(node=node, spare=True, used_up_at=builder.now if is_unbounded else None)
        return _with_launches(builder, [*_chargeable(builder, previous), taken])
    if not is_new and (not previous or all(launch.node != node for launch in previous)):
        return builder
    latest, others = _split_latest(builder, node)
    if latest.spare and builder.job.spec.tasks is not None:  # another slot there does not undo the charge
        return builder
    return _with_launches(builder, [*_chargeable(builder, others), Launch(node=node, spare=latest.spare)])


def _chargeable(builder: DecisionBuilder, launches: Iterable[Launch]) -> list[Launch]:
    """Return the launches that have been charged, and that of a move's source, where the job may still fail."""
    source = None if builder.active_move is None else builder.status.node
    return [launch for launch in launches if launch.used_up_at is not None or launch.node == source]


def takes_spare(builder: DecisionBuilder, name: str) -> bool:
    """Return True if the pool may launch a replacement for this node because the job is assigned to it."""
    view = builder.view
    node = view.fleet.node(name) if view.scheduling.clouds else None
    if node is None or node.spare is None or builder.job.spec.node_service:
        return False
    if view.pool is None or view.pool.spec.elastic_tier is None:
        return False
    spare = view.node(name).spare  # a gang's leader has already allocated the other members' capacity
    is_taken_for_job = spare is not None and spare.returnable and spare.taken_by == builder.job.uid
    return node.unconsumed_spare or (is_taken_for_job and builder.job.spec.gang_size is not None)


def use_up(builder: DecisionBuilder, node: str, *, lost: bool) -> DecisionBuilder:
    """Count a cloud instance towards the hourly limit, because it was of no use to the job."""
    latest, others = _split_latest(builder, node)
    return _with_launches(builder, [*others, Launch(node=node, used_up_at=builder.now, lost=lost, spare=latest.spare)])


def after_failed_move(builder: DecisionBuilder, target: str | None) -> DecisionBuilder:
    """Count the spare on which a move's new instance has failed. The job's last exit does not show that."""
    if target is None or not _split_latest(builder, target)[0].spare:
        return builder
    return use_up(builder, target, lost=False)


def _split_latest(builder: DecisionBuilder, node: str) -> tuple[Launch, list[Launch]]:
    """Return the node's latest entry, and all other entries. A spare has one for each time that it was taken."""
    launches = builder.status.launches
    latest = next((launch for launch in reversed(launches) if launch.node == node), Launch(node=node))
    return latest, [launch for launch in launches if launch is not latest]


def _charged(builder: DecisionBuilder, launch: Launch) -> Launch | None:
    """Return the launch with its outcome applied, or None if it no longer counts towards the hourly launch limit."""
    if launch.used_up_at is None:
        launch = _with_outcome(builder, launch)
    expired = launch.used_up_at is not None and builder.now - launch.used_up_at >= HOUR
    reclaimed = launch.lost and launch.node in builder.view.ended_launches  # a job can hang a VM, but not terminate it
    return None if expired or reclaimed else launch


def _with_outcome(builder: DecisionBuilder, launch: Launch) -> Launch:
    status = builder.status
    last = builder.status.last_exit
    refused = status.excluded_cause == "refused" and status.excluded_node == launch.node
    if refused or any(refusal.node == launch.node for refusal in status.refusals):
        return Launch(node=launch.node, used_up_at=builder.now, spare=launch.spare)
    if last is None or last.node != launch.node:
        return launch
    rule = RULES[last.cause]
    if rule is LOSS or (rule is FAILURE and (builder.job.spec.single_use or not last.is_success)):
        return Launch(node=launch.node, used_up_at=builder.now, lost=rule is LOSS, spare=launch.spare)
    has_completed = completes(builder.job.spec, last, builder.view.awaited_entries)
    if launch.spare and rule.backoff and not has_completed:  # its restart may take the next one
        return Launch(node=launch.node, used_up_at=builder.now, spare=True)
    return launch


def _with_launches(builder: DecisionBuilder, launches: list[Launch]) -> DecisionBuilder:
    if not launches and not builder.status.launches:
        return builder
    times = tuple(launch.used_up_at for launch in launches if launch.used_up_at is not None)
    return builder.with_status(launches=tuple(launches), machines_at=times)


def has_reported_devices(builder: DecisionBuilder, allocation: Allocation) -> bool:
    """Return True if the allocation refers to planned devices that the node has since replaced with real ones."""
    node = builder.view.fleet.node(allocation.node)
    if node is None or not are_planned(booking.device for booking in allocation.devices):
        return False
    return node.board is None or not are_planned(node.board.ids)


def allocate_reported_devices(builder: DecisionBuilder) -> DecisionBuilder:
    """Reschedule the job once its new machine reports its actual devices. The job stays if they meet its needs."""
    allocation = builder.wanted_allocation
    if allocation is None or builder.wanted_life != "allocated" or not has_reported_devices(builder, allocation):
        return builder
    node = builder.view.fleet.node(allocation.node)
    pool = builder.view.pool
    if node is None or pool is None:
        return builder
    policy = builder.view.provisioner(pool).policy
    tier = next((tier for tier in policy.tiers if tier.name == node.tier), None)
    with builder.view.fleet.without([allocation.id]) as fleet:
        request = placement_request(builder.job, builder.status, builder.view, fleet, now=builder.now)
        reported_node = fleet.node(allocation.node)
        rejection = (
            first_rejection(request, reported_node, context_of(request, fleet, tier))
            if reported_node is not None and tier
            else None
        )
    event = None
    if rejection is not None:
        event = Event("JobUpdated", f"is leaving {node.name}: it {rejection.text}", "Warning")
    return gate.end_instance(builder, Request("notRunning"), event=event).builder
