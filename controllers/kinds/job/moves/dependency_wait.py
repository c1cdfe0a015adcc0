"""Keeps a move's timeout from running while the job waits for its replica's dependencies to become ready."""

from __future__ import annotations

from rmctl.controllers.kinds.job.core import instances
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder, is_draining_node
from rmctl.controllers.kinds.job.gate import gate
from rmctl.controllers.kinds.job.moves import record as move_record
from rmctl.controllers.kinds.job.start import shared_node
from rmctl.controllers.kinds.job.start.replica_restart import find_awaited
from rmctl.controllers.workloads.disruption.policy import Request
from rmctl.controllers.workloads.move_phases import is_committed
from rmctl.resources.kinds.job import Job


def pace_move(builder: DecisionBuilder) -> DecisionBuilder:
    """Keep the wait from using up the move's timeout, or from holding the move open indefinitely.

    The timeout starts again when the job is allowed to start, and while its dependency is still moving to the node. If
    it expires anyway, the move ends and discards its prepared instance. The job then waits like any other placed job,
    so it can be stopped, updated or drained.
    """
    move = move_record.current_move(builder)
    if move.phase != "startingTarget" or move.strategy != "stopThenStart":
        return builder
    if builder.job.deleting or instances.parse_id(builder.wanted).begin_key in builder.view.effects:
        return builder
    if builder.status.shares_replica and not builder.job.spec.shares_replica:  # it no longer knows whom to wait for
        return _discard_target(builder)
    if not builder.view.replica_dependencies and "settled" not in builder.job.spec.after.values():
        return builder
    node = move.target_node or ""
    awaited = find_awaited(builder, node)
    if awaited is None:
        return builder if shared_node.find_straggler(builder, node) else move_record.restart_timeout(builder)
    if builder.job.spec.active and not builder.outdated and not is_draining_node(builder, node):
        if not move_record.is_timed_out(move, builder.now):
            return builder
        if _is_arriving(awaited, node):
            return move_record.restart_timeout(builder)
    return _discard_target(builder)


def _discard_target(builder: DecisionBuilder) -> DecisionBuilder:
    return gate.end_instance(move_record.end_unready(builder), Request("notRunning")).builder


def _is_arriving(job: Job, node: str) -> bool:
    move = job.status.move
    return move is not None and move.target_node == node and is_committed(move.strategy, move.phase)
