"""Starts a job's desired instance once it has an allocation, tracks the instance, and reports the job's conditions."""

from __future__ import annotations

from rmctl.controllers.fleet.changes import Release
from rmctl.controllers.kinds.job.core import instances, queue_fields, restart_fields
from rmctl.controllers.kinds.job.core.conversions import reservation_around
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder, is_draining_node
from rmctl.controllers.kinds.job.core.instances import InstanceState, Running, StartSent, StartUnknown
from rmctl.controllers.kinds.job.core.messages import delayed_start
from rmctl.controllers.kinds.job.core.transitions import to_running, to_starting, to_stopping
from rmctl.controllers.kinds.job.gate import gate
from rmctl.controllers.kinds.job.start import checks, paused_output, shared_node, slow_start, undeclared_data, volumes
from rmctl.controllers.kinds.job.start.command import build_start
from rmctl.controllers.kinds.job.start.pending_fields import placement_digests
from rmctl.controllers.kinds.job.stop.stopping import (
    await_report,
    blocking_instances,
    describe_silence,
    silent_condition,
    wait_for_stop,
)
from rmctl.controllers.workloads.disruption.policy import Request
from rmctl.placement import NodeView
from rmctl.placement.devices.selection import bits
from rmctl.placement.foreign_use import list_in_foreign_use
from rmctl.resources import conditions
from rmctl.resources.commands import quoted
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import rfc3339, whole_milliseconds
from rmctl.resources.kinds.job import AddedImageVolumes, Job, JobStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.event import Event
from rmctl.resources.records.image_volumes import describe_addition
from rmctl.resources.records.images import SHORT_DIGEST
from rmctl.resources.status.fallback_directories import fallback_clause

MISPLACED_SECONDS = 1.0
"""How long a job that has given up the wrong node lets the rest of its replica settle."""
UNKNOWN_OUTCOME_TIMEOUT_SECONDS = 60.0
"""How long a start's outcome may remain unknown on a responsive node before operator action is required."""


def reconcile_running(builder: DecisionBuilder, allocation: Allocation, state: InstanceState) -> DecisionBuilder:
    """Start or track the desired instance. `state` is NotStarted, StartSent, StartUnknown or Running."""
    current_key = builder.status.instance_key if builder.status.instance_id == allocation.instance else None
    builder = builder.transition(queue_fields.leave_backlog).with_status(
        node=allocation.node,
        instance_id=allocation.instance,
        instance_key=current_key or builder.job.spec.role,
        reservation=reservation_around(builder, allocation),
    )
    if _has_launched_node_connected(builder, allocation.node):
        builder = builder.transition(restart_fields.forget_recent)
    if allocation.reserved_until is not None:
        builder = builder.requeue_at(allocation.reserved_until)
    if builder.give_up_at is not None:
        partners = (partner.ref for partner in builder.colocated)
        builder = builder.waiting("Instance", Ref("pool", builder.job.spec.pool), *partners, until=builder.give_up_at)
    match state:
        case Running(row=row):
            return _report_instance(builder, allocation, row)
        case StartUnknown(record=record):
            return _wait_for_outcome(builder, allocation, record)
        case StartSent(record=record):
            return _wait_for_start(builder, allocation, record)
        case _:
            return _start(builder, allocation)


def _has_launched_node_connected(builder: DecisionBuilder, name: str) -> bool:
    """Return True if the cloud instance that was launched for the job has just connected.

    The caller then clears the job's recent restarts, because `machinesPerJobPerHour` limits a crash loop instead.
    """
    ready = conditions.find(builder.job.status.conditions, "Ready")
    if ready is None or ready.reason != "Provisioning" or builder.job.status.node != name:
        return False
    node = builder.view.node(name)
    view = builder.view.fleet.node(name)
    return node.connected and not node.machine and view is not None and view.spare is None


def _start(builder: DecisionBuilder, allocation: Allocation) -> DecisionBuilder:
    """Issue the start command when it is due, or release the allocation if the job must no longer start there.

    Releasing the allocation also advances the attempt number, because a launched node's name may be derived from it.
    """
    spec = builder.job.spec
    node = allocation.node
    if not spec.active or spec.placing_stopped or is_draining_node(builder, node):
        cause = "the node is draining" if is_draining_node(builder, node) else "it is no longer needed"
        return _release(builder, allocation, cause, builder.now)
    if builder.view.node(node).lost:
        return _release(builder, allocation, "the node is lost", builder.now)
    if misplacement := volumes.describe_misplacement(builder, node) or shared_node.describe_misplacement(builder, node):
        return _release(builder, allocation, misplacement, builder.now + MISPLACED_SECONDS)
    older = blocking_instances(builder)
    if older:
        return wait_for_stop(builder, older)
    return issue_start(builder, allocation, builder.status)


def _release(builder: DecisionBuilder, allocation: Allocation, cause: str, retry_at: float) -> DecisionBuilder:
    released = gate.end_instance(builder, Request("notRunning")).builder.adding(
        ledger_changes=(Release(allocation.id),)
    )
    return released.report(
        _starting(f"is releasing its capacity on {allocation.node}: {cause}"), next_reconcile=retry_at
    )


def issue_start(
    builder: DecisionBuilder, allocation: Allocation, planned: JobStatus, *, cite: Event | None = None
) -> DecisionBuilder:
    """Start the desired instance on its node, once it passes `START_CHECKS`.

    `planned` is the job's status at the time it was scheduled.
    """
    node = allocation.node
    devices = tuple(booking.device for booking in allocation.devices)
    builder = builder.transition(to_starting)
    if (waiting := checks.find_wait(builder, checks.PendingStart(node, devices, cite))) is not None:
        return waiting
    if builder.status.fallback_directories and builder.job.spec.tasks is None:
        builder = builder.with_status(fallback_directories=None)
    effect = build_start(builder, instances.parse_id(builder.wanted), node, devices, planned)
    silent = silent_condition(builder, builder.wanted, node, "is starting on") if node in builder.view.nodes else None
    return builder.adding(effects=(effect,)).report(
        silent or _starting(f"is starting on {node}"), placed_on=node, cite=cite
    )


def _wait_for_start(builder: DecisionBuilder, allocation: Allocation, start: EffectRecord) -> DecisionBuilder:
    if builder.view.node(allocation.node).machine:
        return builder.transition(to_starting).report(
            checks.booting(builder, allocation.node), placed_on=allocation.node
        )
    message = f"is starting on {allocation.node}"
    if start.error and start.state == "pending":
        message = delayed_start(start, lacks_secret=builder.view.absent_secret is not None)
        builder = builder.blocked_by("StartFailed" if start.code else "StartDelayed", start.error)
    ready = silent_condition(builder, allocation.instance, allocation.node, "is starting on")
    starting = await_report(builder, start).transition(to_starting)
    return starting.report(ready or _starting(message), placed_on=allocation.node)


def _wait_for_outcome(builder: DecisionBuilder, allocation: Allocation, start: EffectRecord) -> DecisionBuilder:
    builder = builder.transition(to_starting)
    silent = silent_condition(builder, allocation.instance, allocation.node, "is starting on")
    if silent is not None:
        return builder.report(silent, placed_on=allocation.node)
    error = f": {start.error}" if start.error else ""
    message = f"may have started on {allocation.node}: the outcome of effect {start.key} is unknown{error}"
    resolve = quoted("effects resolve", f"{builder.job.uid}:{start.key}", "--reason", "WHY")
    remedy = f"run {resolve} with `--adopt {allocation.instance}` if it started, or with `--absent` if not"
    stalls_at = (start.started_at or start.created_at) + UNKNOWN_OUTCOME_TIMEOUT_SECONDS
    stuck = builder.now >= stalls_at
    builder = builder.blocked_by("EffectUnknown", message)
    return builder.report(
        condition("Ready", False, "EffectUnknown", message),
        placed_on=allocation.node,
        stalled=("EffectUnknown", f"{message}. Check {allocation.node}, then {remedy}") if stuck else None,
        next_reconcile=None if stuck else stalls_at,
    )


def _report_instance(builder: DecisionBuilder, allocation: Allocation, row: Instance) -> DecisionBuilder:
    node = builder.view.node(allocation.node)
    node_view = builder.view.fleet.node(allocation.node)
    is_running = row.state in ("running", "ready")
    if is_running:
        builder = trust_image(builder, allocation.node).transition(to_running)
    else:
        builder = builder.transition(to_stopping if row.state == "stopping" else to_starting)
    if row.image_digest and row.image_digest != builder.status.image_digest:
        builder = _warn_of_fallback(builder, row.image_digest, allocation.node)
    before = builder.job.status
    is_new = before.instance_id != allocation.instance or before.started_at is None
    builder = builder.with_status(
        placed_with=placement_digests(builder.job.spec) if is_new else before.placed_with,
        zone=node.zone or None,
        address=node.address or None,
        tier=builder.status.tier if node_view is None else node_view.tier,
        instance_key=row.key,
        pid=row.pid,
        cpus=row.cpus,
        unpinned_reason=row.unpinned_reason,
        ports=row.ports,
        local_edge_ports=_local_edge_ports(builder, row),
        started_at=row.started_at,
        ready_at=row.ready_at,
        image_digest=row.image_digest or builder.status.image_digest,
        image_volumes=_image_volumes(builder, row),
        ever_ran=builder.status.ever_ran or is_running,
    )
    if row.image_volumes and not builder.job.spec.keeps_image_volumes:
        builder = builder.with_status(keeps_image_volumes=undeclared_data.keeps_image_volumes(builder, row))
    if row.image_volumes and before.ever_ran:
        builder = _report_added_image_volumes(builder, row)
    builder = _report_gpu_problem(builder, allocation, node_view)
    has_served = row.state == "ready"
    stalled = None
    if builder.job.spec.unhealthy_after_seconds is not None or builder.status.startup is not None:
        builder = slow_start.track(builder)
        has_served |= builder.status.has_slow_start  # only its probe may be broken
        stalled = slow_start.find_stall(builder)
    if builder.job.spec.keeps_data and has_served and not builder.outdated:
        builder = builder.with_status(data_node=allocation.node)
    if (
        row.state == "ready"
        and row.ready_at is not None
        and builder.job.status.ready_at != whole_milliseconds(row.ready_at)
    ):
        event = Event("JobUpdated", _became_ready(row))
        builder = builder.adding(events=(event,), enqueue=_jobs_to_follow(builder, allocation.node))
    if row.state == "running" and row.not_ready_detail:
        builder = builder.blocked_by("StartDelayed", row.not_ready_detail)
    if is_running and node.silent:
        builder = builder.blocked_by("NodeSilent", describe_silence(builder, allocation.instance, allocation.node))
    silent = silent_condition(
        builder, allocation.instance, allocation.node, "is running on" if is_running else "is starting on"
    )
    if is_running and silent is None and (paused := paused_output.report(builder, allocation.node)) is not None:
        return paused
    return builder.report(
        silent or _ready(builder.job, builder.status, row, allocation.node), placed_on=allocation.node, stalled=stalled
    )


def _report_gpu_problem(builder: DecisionBuilder, allocation: Allocation, node: NodeView | None) -> DecisionBuilder:
    if not allocation.devices or node is None or node.board is None:
        return builder
    layout = node.board.layout
    devices = [booking.device for booking in allocation.devices]
    unusable = (node.board.ids[index] for index in bits(layout.by_kind.get("gpu", 0)) if not layout.usable[index])
    problems = [f"its GPU {name} is out of service" for name in unusable if name in devices]
    problems += [f"a foreign process is filling its GPU {name}" for name in list_in_foreign_use(node, devices)]
    problem = ", and ".join(problems) or None
    if problem is not None and problem != builder.status.gpu_problem:
        builder = builder.adding(events=(Event("JobUpdated", problem, "Warning"),))
    return builder.with_status(gpu_problem=problem)


def trust_image(builder: DecisionBuilder, node: str) -> DecisionBuilder:
    """Forget the start rejections recorded for the node's machine image, now that the job is running on that image."""
    refusals = builder.status.refusals
    image = builder.view.image_of_new_instance(node, builder.now) if refusals else ""
    return builder.with_status(refusals=tuple(r for r in refusals if r.machine_image != image)) if image else builder


def _jobs_to_follow(builder: DecisionBuilder, node: str) -> tuple[Ref, ...]:
    """Return the co-located jobs that are on a node other than `node`."""
    return tuple(peer.ref for peer in builder.colocated if peer.node not in (None, node))


def _ready(job: Job, status: JobStatus, row: Instance, node: str) -> Condition:
    detail = f": {row.not_ready_detail}" if row.not_ready_detail else ""
    match row.state:
        case "ready" if row.ready:
            gpu = "" if status.gpu_problem is None else f"; {status.gpu_problem}"
            elsewhere = fallback_clause(job) if job.status.fallback_directories else ""
            return condition("Ready", True, "Running", f"is running on {node}{_in_reservation(status)}{elsewhere}{gpu}")
        case "ready":
            return condition("Ready", False, "NotReady", f"is running on {node} but is not ready{detail}")
        case "running" if status.has_slow_start:
            return condition("Ready", False, "NotReady", f"is running on {node} but has not become ready{detail}")
        case "running":
            return _starting(f"is running on {node} but is not ready yet{detail}")
        case "stopping":
            return condition(
                "Ready", False, "Stopping", f"is stopping on {node}" + (f": {row.reason}" if row.reason else "")
            )
        case _:
            return _starting(f"is starting on {node}")


def _in_reservation(status: JobStatus) -> str:
    reservation = status.reservation
    if reservation is None:
        return ""
    until = "" if reservation.until is None else f" until {rfc3339(reservation.until)}"
    return f" in reservation {reservation.name}{until}"


def _starting(message: str) -> Condition:
    return condition("Ready", False, "Starting", message)


def _became_ready(row: Instance) -> str:
    if row.ready_at is None or row.started_at is None:
        return "is running and ready"
    return f"became ready after {format_duration(row.ready_at - row.started_at)}"


def _warn_of_fallback(builder: DecisionBuilder, digest: str, node: str) -> DecisionBuilder:
    pinned = builder.job.spec.image_digest or builder.status.image_digest
    if pinned is None or pinned == digest or builder.outdated:
        return builder
    message = f"is running {node}'s {builder.job.spec.image}, which is {digest[:SHORT_DIGEST]}"
    event = Event("ImageDiffers", f"{message}, instead of this version's {pinned[:SHORT_DIGEST]}", "Warning")
    return builder.adding(events=(event,))


def _report_added_image_volumes(builder: DecisionBuilder, row: Instance) -> DecisionBuilder:
    """A new image may keep its data at another path, where the volume's backups no longer cover it."""
    paths = tuple(path for path in row.image_volumes if path not in builder.job.status.image_volumes)
    if not paths:
        return builder
    builder = builder.with_status(added_image_volumes=AddedImageVolumes(generation=builder.job.generation, paths=paths))
    return builder.adding(events=[Event("JobUpdated", describe_addition(path), "Warning") for path in paths])


def _local_edge_ports(builder: DecisionBuilder, row: Instance) -> tuple[str, ...] | None:
    start = instances.start_of(builder.view, row.id)
    if start is None:
        return builder.status.local_edge_ports
    return tuple(start.request.get("localEdgePorts", ())) or None


def _image_volumes(builder: DecisionBuilder, row: Instance) -> tuple[str, ...]:
    """An instance has none until it is launched, and briefly after its agent has restarted."""
    is_new = row.pid is not None and row.pid != builder.status.pid
    return row.image_volumes if row.image_volumes or is_new else builder.status.image_volumes
