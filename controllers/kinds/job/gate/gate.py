"""The only way to end a job's instance, except for an array's slots, which pass `array.gate`.

The run generation and the attempt in the job's status name its desired instance, and `stopping` stops every other one.
So ending an instance means changing them, which `tests/architecture/test_one_gate.py` allows only here, and in the
restart policy for an instance that has ended by itself.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from rmctl.controllers.kinds.job.core import exits
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import InstanceId, Running, start_of
from rmctl.controllers.kinds.job.core.restart_policy import InstanceEnd
from rmctl.controllers.kinds.job.gate import permits
from rmctl.controllers.kinds.job.gate.permits import Deferred
from rmctl.controllers.workloads.disruption.causes import ABRUPT
from rmctl.controllers.workloads.disruption.policy import Request
from rmctl.resources.records.event import Event
from rmctl.resources.values import changed


class Ended(NamedTuple):
    """The instance is no longer desired, so the later steps stop it."""

    builder: DecisionBuilder


class InstanceIsRunning(Exception):
    """A step has claimed that a running instance is not running. The reconcile fails, which stops nothing."""


def end_instance(
    builder: DecisionBuilder,
    request: Request,
    *,
    successor: InstanceId | InstanceEnd | None = None,
    event: Event | None = None,
    **status: Any,
) -> Ended | Deferred:
    """End the desired instance if the disruption rules allow it, and otherwise record what the job is waiting for.

    `successor` is the next desired instance, or an exit from which the restart policy derives it. The default is the
    next attempt, which counts no restart. `event` and the `status` fields apply only if the instance is ended.
    """
    if request.cause == "notRunning" and _has_process(builder):
        raise InstanceIsRunning(builder.wanted)
    outcome = permits.acquire(builder, request)
    if isinstance(outcome, Deferred):
        return outcome
    builder = outcome.builder
    if request.drains:
        builder = changed(builder, draining=builder.draining | {builder.wanted})
    else:
        builder = changed(builder, is_urgent=True)
    if request.is_ordered:
        builder = changed(builder, ordered=builder.ordered | {builder.wanted})
    if request.warns:
        builder = changed(builder, announced=builder.announced | {builder.wanted})
    elif request.cause in ABRUPT:
        builder = changed(builder, is_abrupt=True)
    if request.stored_as == "deletion":  # a job that is being deleted desires no instance
        return Ended(builder)
    match successor:
        case InstanceEnd():
            builder = exits.recover(builder, successor)
        case InstanceId(generation=generation, attempt=attempt):
            builder = builder.with_status(run_generation=generation, attempt=attempt)
        case None:
            builder = builder.with_status(attempt=builder.status.next_attempt)
    builder = builder.with_status(**status)
    return Ended(builder if event is None else builder.adding(events=(event,)))


def _has_process(builder: DecisionBuilder) -> bool:
    state = builder.wanted_state
    return isinstance(state, Running) and state.row.state in ("running", "ready")


def skip_restored_ids(builder: DecisionBuilder) -> DecisionBuilder:
    """Give the desired instance, which must have no allocation yet, an ID that a lost database cannot have used.

    An agent acknowledges the start of an instance that it has already run, but does not run it again.
    """
    return builder.with_status(run_generation=builder.status.next_run_generation)


def skip_withdrawn_id(builder: DecisionBuilder) -> DecisionBuilder:
    """Give the desired instance, whose start is being withdrawn, another ID if that start remains on record."""
    start = start_of(builder.view, builder.wanted)
    if start is None or start.final or not start.attempts:
        return builder
    return builder.with_status(attempt=builder.status.next_attempt)


def adopt(builder: DecisionBuilder, survivor: InstanceId) -> DecisionBuilder:
    """Desire the instance with which a lost database has already replaced the desired one."""
    issued = max(builder.status.issued, builder.status.attempt)
    return builder.with_status(run_generation=survivor.generation, attempt=survivor.attempt, issued=issued)


def attempt_of(builder: DecisionBuilder, number: int) -> InstanceId:
    """Return the instance with this attempt number in the current run."""
    return InstanceId(builder.job.uid, builder.status.run_generation, number)


def in_place(builder: DecisionBuilder) -> dict[str, Any]:
    """Return the status fields that let the next instance start on this node if no other fits, despite a cordon."""
    return {"next_node": builder.status.node, "resuming": True}
