"""The conditions that an instance with an allocation must meet before it is started."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.transitions import to_scheduled
from rmctl.controllers.kinds.job.start import addresses, after, demotion, ranks, replica_restart, shared_node, volumes
from rmctl.controllers.kinds.job.start.cron_report import start_time
from rmctl.controllers.kinds.job.stop.stopping import silent_condition
from rmctl.resources.conditions import Condition, condition, find
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job import Move
from rmctl.resources.names import job_display_name
from rmctl.resources.records.event import Event
from rmctl.resources.records.machine import are_planned


class PendingStart(NamedTuple):
    """`cite` is the event that explains the placement, if this reconcile has made it."""

    node: str
    devices: tuple[str, ...]
    cite: Event | None


class TargetWait(NamedTuple):
    """A wait of a move's new instance. `reason` is shown in the move, and not in the job's conditions."""

    builder: DecisionBuilder
    reason: str


class StartCheck(NamedTuple):
    """Each function records a wait, or returns None. `target` is None if a move's new instance skips the check."""

    desired: Callable[[DecisionBuilder, PendingStart], DecisionBuilder | None]
    target: Callable[[DecisionBuilder, Move], TargetWait | None] | None


def find_wait(builder: DecisionBuilder, start: PendingStart) -> DecisionBuilder | None:
    """Report the first check that holds back the desired instance."""
    for check in START_CHECKS:
        if (waiting := check.desired(builder, start)) is not None:
            return _with_silence(waiting, start.node)
    return None


def _with_silence(builder: DecisionBuilder, node: str) -> DecisionBuilder:
    """A job on a silent node is not about to start, whatever else it is waiting for."""
    ready = find(builder.status.conditions, "Ready")
    if ready is None or ready.reason != "Starting" or node not in builder.view.nodes:
        return builder
    if (silent := silent_condition(builder, builder.wanted, node, "is assigned to")) is None:
        return builder
    return builder.with_status(
        conditions=tuple(silent if each is ready else each for each in builder.status.conditions)
    )


def find_target_wait(builder: DecisionBuilder, move: Move) -> TargetWait | None:
    """Return the first wait that holds back a move's prepared instance."""
    for check in START_CHECKS:
        if check.target is not None and (wait := check.target(builder, move)) is not None:
            return wait
    return None


def _start_time(builder: DecisionBuilder, start: PendingStart) -> DecisionBuilder | None:
    at = start_time(builder.job.spec, builder.status)
    if at is None or at <= builder.now:
        return None
    ready = condition("Ready", False, "Scheduled", f"is assigned to {start.node} and will start at {rfc3339(at)}")
    return builder.transition(to_scheduled).report(ready, placed_on=start.node, next_reconcile=at, cite=start.cite)


def _devices(builder: DecisionBuilder, start: PendingStart) -> DecisionBuilder | None:
    if not are_planned(start.devices):
        return None
    # The job is enqueued when the machine reports its devices.
    return builder.report(booting(builder, start.node), placed_on=start.node, cite=start.cite)


def _straggler(builder: DecisionBuilder, start: PendingStart) -> DecisionBuilder | None:
    if (straggler := shared_node.find_straggler(builder, start.node)) is None:
        return None
    return shared_node.wait_for_straggler(builder, start.node, straggler, cite=start.cite)


def _straggler_of_target(builder: DecisionBuilder, move: Move) -> TargetWait | None:
    if (straggler := shared_node.find_straggler(builder, move.target_node or "")) is None:
        return None
    return TargetWait(builder.waiting("Straggler", *straggler.refs), straggler.describe())


def _dependencies(builder: DecisionBuilder, start: PendingStart) -> DecisionBuilder | None:
    return after.wait(builder, start.node, cite=start.cite) if after.is_waiting(builder) else None


def _replica(builder: DecisionBuilder, start: PendingStart) -> DecisionBuilder | None:
    if (awaited := replica_restart.find_awaited(builder, start.node)) is None:
        return None
    return replica_restart.wait(builder, start.node, awaited, cite=start.cite)


def _replica_of_target(builder: DecisionBuilder, move: Move) -> TargetWait | None:
    node = move.target_node or ""
    if move.strategy != "stopThenStart" or (awaited := replica_restart.find_awaited(builder, node)) is None:
        return None
    return TargetWait(replica_restart.wait_on(builder, node, awaited), replica_restart.describe(awaited))


def _peer_addresses(builder: DecisionBuilder, start: PendingStart) -> DecisionBuilder | None:
    return addresses.wait(builder, start.node, cite=start.cite) if addresses.describe_missing(builder) else None


def _floating_address(builder: DecisionBuilder, start: PendingStart) -> DecisionBuilder | None:
    return demotion.wait_for_address(builder, start.node, start.cite)


def _rank_addresses(builder: DecisionBuilder, start: PendingStart) -> DecisionBuilder | None:
    if ranks.is_member(builder) and (missing := ranks.describe_missing_addresses(builder)):
        message = f"is assigned to {start.node} and {missing}"
        return builder.holding("Address", message, node=start.node, cite=start.cite)
    return None


def _volumes(builder: DecisionBuilder, start: PendingStart) -> DecisionBuilder | None:
    node = start.node
    cite = start.cite
    if not (awaited := volumes.describe_start_wait(builder, node)):
        return None
    if (stall := volumes.find_start_stall(builder)) is not None:
        return volumes.hold(builder, stall, node, cite)
    if builder.view.node(node).machine:  # a volume is created only on a node that is connected
        ready = booting(builder, node)
    else:
        ready = condition("Ready", False, "Starting", f"is assigned to {node} and is waiting for {awaited}")
    waiting = builder.waiting("Volume", *volumes.list_awaited(builder))
    return waiting.report(ready, placed_on=node, cite=cite, next_reconcile=builder.now if builder.reserved else None)


def _predecessor(builder: DecisionBuilder, start: PendingStart) -> DecisionBuilder | None:
    if (old := builder.view.predecessor) is None:
        return None
    awaited = f"{job_display_name(old.name)} to stop, which may be this job under its old name"
    if blocker := old.blocker_for("Deleting"):
        awaited += f"; that job is {blocker}"
    elif (protection := old.status.protection) is not None and not old.deleting:
        awaited += f"; that job is protected until {rfc3339(protection.until)}"
    message = f"is assigned to {start.node} and is waiting for {awaited}"
    return builder.holding("WaitingForJob", message, old.ref, builder.job.belongs_to, node=start.node, cite=start.cite)


def booting(builder: DecisionBuilder, node: str) -> Condition:
    machine = builder.view.node(node).machine or "its machine"
    return condition("Ready", False, "Provisioning", f"is waiting for {node}: {machine} is starting")


START_CHECKS = (
    StartCheck(_start_time, target=None),  # only a job that has started can move
    StartCheck(_devices, target=None),  # a target is not prepared before its devices are known
    StartCheck(_straggler, target=_straggler_of_target),
    StartCheck(_dependencies, target=None),  # an update waits for them before it begins a move
    StartCheck(_replica, target=_replica_of_target),
    StartCheck(_peer_addresses, target=None),  # a running job has them, and the bundle holds an update for them
    StartCheck(_floating_address, target=None),
    StartCheck(_rank_addresses, target=None),  # a gang does not move
    StartCheck(_volumes, target=None),  # a job with volumes is pinned to their node
    StartCheck(_predecessor, target=None),  # only a job that has started can move
)
