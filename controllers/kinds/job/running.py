"""The wanted instance of a job, from its claim to a running process, and the conditions that report it."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.fleet.changes import Release
from rmctl.controllers.kinds.job import addresses, clock, effects, group, instances, launches
from rmctl.controllers.kinds.job.decision import DecisionBuilder, is_drained
from rmctl.controllers.kinds.job.instances import InstanceState, Running, StartSent, StartUnknown, next_start_check
from rmctl.controllers.kinds.job.stopping import blocking_instances, describe_silence, silent_condition, wait_for_stop
from rmctl.resources import conditions
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import rfc3339, whole_milliseconds
from rmctl.resources.kinds.job import Job, JobStatus, TakenFrom
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.event import Event
from rmctl.resources.records.machine import are_planned

UNKNOWN_SECONDS = 60.0
"""A start whose outcome stays unknown for this long, although its node answers, needs a person."""


def reconcile_running(builder: DecisionBuilder, claim: Allocation, state: InstanceState) -> DecisionBuilder:
    """`state` is NotStarted, StartSent, StartUnknown or Running."""
    known = builder.status.instance_key if builder.status.instance_id == claim.instance else None
    builder = builder.with_status(
        node=claim.node,
        instance_id=claim.instance,
        instance_key=known or builder.job.spec.role,
        reservation=_reservation(builder, claim),
        waiting_since=None,
        planned_at=None,
        plans=0,
    )
    if _machine_has_come(builder, claim.node):
        builder = builder.with_status(restarts=builder.status.restarts.model_copy(update={"at": ()}))
    builder = builder.requeue_at(claim.ends_at)
    match state:
        case Running(row=row):
            return _report_instance(builder, claim, row)
        case StartUnknown(record=record):
            return _wait_for_outcome(builder, claim, record)
        case StartSent(record=record):
            return _wait_for_start(builder, claim, record)
        case _:
            return _start(builder, claim)


def _machine_has_come(builder: DecisionBuilder, name: str) -> bool:
    """Whether the job has waited for a machine that was ordered for it, and that is there now.

    Its restarts of the last hour do not count any more: the limit of machines for a job ends a crash loop then.
    """
    ready = conditions.find(builder.job.status.conditions, "Ready")
    if ready is None or ready.reason != "Provisioning" or builder.job.status.node != name:
        return False
    node, view = builder.view.node(name), builder.view.fleet.node(name)
    return node.connected and not node.machine and view is not None and view.spare is None


def _reservation(builder: DecisionBuilder, claim: Allocation) -> TakenFrom | None:
    """The reservation that the claim is part of, with its present end: that may have moved."""
    known = builder.status.reservation
    if claim.inside is None or known is None:
        return None
    return known if known.until == claim.ends_at else known.model_copy(update={"until": claim.ends_at})


def _start(builder: DecisionBuilder, claim: Allocation) -> DecisionBuilder:
    """Order the start at its time, unless the job has been stopped since its capacity was claimed.

    A released claim uses up its attempt, which may have named a launched node: the next launch needs another name.
    """
    spec, node = builder.job.spec, claim.node
    if not spec.active or spec.placing_stopped or is_drained(builder, node):
        cause = "is not needed any more" if not is_drained(builder, node) else f"{node} is being drained"
        released = builder.with_status(attempt=builder.status.next_attempt).adding(claims=(Release(claim.id),))
        return released.report(_starting(f"{cause}: releases its place on {node}"), next_pass=builder.now)
    older = blocking_instances(builder)
    if older:
        return wait_for_stop(builder, older)
    return order_start(builder, node, [booking.device for booking in claim.devices], builder.status)


def order_start(
    builder: DecisionBuilder, node: str, devices: Sequence[str], planned: JobStatus, *, cite: Event | None = None
) -> DecisionBuilder:
    """Start the wanted instance on the node where it has its claim, once its time, devices and addresses have come.

    `planned` is the status with which the job was placed.
    """
    start = clock.start_time(builder.job.spec, builder.status)
    if start is not None and start > builder.now:
        ready = condition("Ready", False, "Scheduled", f"is placed on {node} and starts at {rfc3339(start)}")
        return builder.with_status(phase="scheduled").report(ready, placed_on=node, next_pass=start, cite=cite)
    builder = builder.with_status(phase="starting")
    if are_planned(devices):
        return launches.wait_for_devices(builder, node, cite=cite)
    if addresses.missing(builder):
        return addresses.wait(builder, node, cite=cite)
    instance = instances.read(builder.wanted)
    effect = effects.start(builder.job, instance, node, tuple(devices), builder.status.gpu_index, status=planned)
    silent = silent_condition(builder, builder.wanted, node, "starts on") if node in builder.view.nodes else None
    return builder.adding(effects=(effect,)).report(silent or _starting(f"starts on {node}"), placed_on=node, cite=cite)


def _wait_for_start(builder: DecisionBuilder, claim: Allocation, start: EffectRecord) -> DecisionBuilder:
    machine = builder.view.node(claim.node).machine
    if machine:
        booting = condition("Ready", False, "Provisioning", f"waits for {claim.node}: {machine} is being started")
        return builder.with_status(phase="starting").report(booting, placed_on=claim.node)
    delay = f": {start.error}" if start.error and start.state == "pending" else ""
    if delay and start.error:
        builder = builder.blocked_by("StartFailed" if start.code else "StartDelayed", start.error)
    ready = silent_condition(builder, claim.instance, claim.node, "starts on")
    return builder.with_status(phase="starting").report(
        ready or _starting(f"starts on {claim.node}{delay}"),
        placed_on=claim.node,
        next_pass=next_start_check(start, builder.now),
    )


def _wait_for_outcome(builder: DecisionBuilder, claim: Allocation, start: EffectRecord) -> DecisionBuilder:
    builder = builder.with_status(phase="starting")
    silent = silent_condition(builder, claim.instance, claim.node, "starts on")
    if silent is not None:
        return builder.report(silent, placed_on=claim.node)
    error = f": {start.error}" if start.error else ""
    message = f"may have started on {claim.node}: the outcome of effect {start.key} is unknown{error}"
    command = f"rmctl effects resolve {builder.job.uid}:{start.key} --reason WHY"
    way_out = f"run `{command}` with `--adopt {claim.instance}` if it started, with `--absent` if not"
    needs_person_at = (start.started_at or start.created_at) + UNKNOWN_SECONDS
    stuck = builder.now >= needs_person_at
    builder = builder.blocked_by("EffectUnknown", message)
    return builder.report(
        condition("Ready", False, "EffectUnknown", message),
        placed_on=claim.node,
        stalled=("EffectUnknown", f"{message}. Check {claim.node}, then {way_out}") if stuck else None,
        next_pass=None if stuck else needs_person_at,
    )


def _report_instance(builder: DecisionBuilder, claim: Allocation, row: Instance) -> DecisionBuilder:
    node = builder.view.node(claim.node)
    node_view = builder.view.fleet.node(claim.node)
    runs = row.state in ("running", "ready")
    builder = launches.trust_image(builder, claim.node) if runs else builder
    builder = builder.with_status(
        phase="running" if runs else "stopping" if row.state == "stopping" else "starting",
        zone=node.zone or None,
        address=node.address or None,
        tier=builder.status.tier if node_view is None else node_view.tier,
        instance_key=row.key,
        pid=row.pid,
        cpus=row.cpus,
        unpinned_reason=row.unpinned_reason,
        ports=row.ports,
        started_at=row.started_at,
        ready_at=row.ready_at,
        image_digest=row.image_digest or builder.status.image_digest,
        ever_ran=builder.status.ever_ran or runs,
    )
    keeps_data = builder.job.spec.container is not None and builder.job.spec.container.keeps_data
    if keeps_data and row.state == "ready" and not builder.outdated:
        builder = builder.with_status(data_node=claim.node)
    if (
        row.state == "ready"
        and row.ready_at is not None
        and builder.job.status.ready_at != whole_milliseconds(row.ready_at)
    ):
        event = Event("JobUpdated", _became_ready(row))
        builder = builder.adding(events=(event,), wake=group.jobs_to_follow(builder, claim.node))
    if runs and node.silent:
        builder = builder.blocked_by("NodeSilent", describe_silence(builder, claim.instance, claim.node))
    silent = silent_condition(builder, claim.instance, claim.node, "runs on" if runs else "starts on")
    return builder.report(silent or _ready(builder.job, row, claim.node), placed_on=claim.node)


def _ready(job: Job, row: Instance, node: str) -> Condition:
    detail = f": {row.not_ready_detail}" if row.not_ready_detail else ""
    match row.state:
        case "ready" if row.ready:
            return condition("Ready", True, "Running", f"runs on {node}{_in_reservation(job)}")
        case "ready":
            return condition("Ready", False, "NotReady", f"runs on {node} and is not ready{detail}")
        case "running":
            return _starting(f"runs on {node} and is not ready yet{detail}")
        case "stopping":
            return condition("Ready", False, "Stopping", f"stops on {node}" + (f": {row.reason}" if row.reason else ""))
        case _:
            return _starting(f"starts on {node}")


def _in_reservation(job: Job) -> str:
    reservation = job.status.reservation
    if reservation is None:
        return ""
    until = "" if reservation.until is None else f" until {rfc3339(reservation.until)}"
    return f" in its reservation {reservation.name}{until}"


def _starting(message: str) -> Condition:
    return condition("Ready", False, "Starting", message)


def _became_ready(row: Instance) -> str:
    if row.ready_at is None or row.started_at is None:
        return "running and ready"
    return f"running, then ready after {format_duration(row.ready_at - row.started_at)}"
