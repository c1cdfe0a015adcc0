"""The rule for a personal project's job in a pool with `maxTimeSeconds`: each attempt needs a turn in the queue.

A turn ends when its attempt does, or when the attempt is late to start while other jobs are waiting. The job then gives
up its capacity and its age. A job has its age in `waitingSince`, a gang in `gang.queuedAt`, and an array, whose slots
share one age, in `ArrayState.end_turn`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from rmctl.controllers.kinds.job.core.decision import RETRY_SECONDS, DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import InstanceState, NotStarted, Running, StartSent
from rmctl.controllers.kinds.job.gate import gate
from rmctl.controllers.kinds.job.start import ranks
from rmctl.controllers.workloads.disruption.policy import Request
from rmctl.resources.kinds.job import Job
from rmctl.resources.model import updated
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.event import Event

MIN_START_SECONDS = 60.0
MAX_START_SECONDS = 600.0
"""Between these two, an attempt has as long to start as it has to run."""


def must_queue_first(builder: DecisionBuilder) -> bool:
    """Return True if the job's next attempt must enter the backlog before it is scheduled.

    This asks whether the job is there already, so it covers whatever ended the last attempt. Without `waitingSince`,
    the backlog would rank the job by its creation time.
    """
    job = builder.job
    if not builder.queues_every_attempt:
        return False
    return not job.is_queued or (job.status.waiting_since is None and job.status.last_exit is not None)


def with_new_gang_age(builder: DecisionBuilder, others: Sequence[Job]) -> DecisionBuilder:
    """Go to the back of the queue if every attempt must, unless the last one was preempted or rejected by a node."""
    progress = builder.status.gang
    assert progress is not None
    if not builder.queues_every_attempt or progress.stage not in ranks.PLACED_STAGES:
        return builder
    for status in (builder.status, *(other.status for other in others)):
        last = status.last_exit
        was_preempted = last is not None and (last.attempt, last.cause) == (progress.attempt, "preempted")
        if was_preempted or status.excluded_cause == "refused":
            return builder
    return builder.with_status(gang=updated(progress, queued_at=builder.now))


def yield_if_late(builder: DecisionBuilder) -> DecisionBuilder:
    """End an attempt that is late to start.

    A start command may have reached its agent, so it is only cancelled. Its outcome then ends the attempt, or shows
    that the process is running.
    """
    if not builder.queues_every_attempt or builder.active_move is not None:
        return builder
    allocation = builder.wanted_allocation
    state = builder.wanted_state
    if allocation is None or not _is_unstarted(builder, state):
        return builder
    if not is_late(builder, allocation):
        return builder.requeue_at(next_check(builder, allocation))
    if isinstance(state, StartSent):
        return builder.adding(cancel=(state.record.key,), events=(late_event(allocation),))
    return gate.end_instance(builder, Request("notRunning"), event=late_event(allocation)).builder


def watch_new_allocation(builder: DecisionBuilder) -> DecisionBuilder:
    """Nothing else may enqueue a job that has been placed, but cannot start."""
    if not builder.queues_every_attempt:
        return builder
    return builder.requeue_at(*(next_check(builder, allocation) for allocation in builder.reserved))


def _is_unstarted(builder: DecisionBuilder, state: InstanceState | None) -> bool:
    match state:
        case StartSent(record=start):
            return bool(start.error) and not (start.final or start.cancelled)
        case Running(row=row) if row.state == "prepared":  # once all members are prepared, any of them may be running
            others = ranks.others_in_run(builder) if ranks.is_member(builder) else ()
            return any(ranks.stage_of(other.status) != "prepared" for other in others)
        case Running(row=row):
            return is_launching(row)
        case _:
            return isinstance(state, NotStarted)


def is_launching(row: Instance) -> bool:
    return row.state == "starting" and row.started_at is None


def is_late(builder: DecisionBuilder, allocation: Allocation) -> bool:
    """Return True if an unstarted attempt must give up its allocation. Nobody else could use a disconnected node."""
    has_rivals = builder.view.waiting_jobs > int(builder.job.is_queued)
    node = builder.view.node(allocation.node)
    return has_rivals and node.connected and not node.silent and builder.now >= _deadline(builder, allocation)


def next_check(builder: DecisionBuilder, allocation: Allocation) -> float | None:
    """A job that begins to wait does not enqueue the late ones."""
    deadline = _deadline(builder, allocation)
    if deadline == math.inf:
        return None
    return deadline if deadline > builder.now else builder.now + RETRY_SECONDS


def _deadline(builder: DecisionBuilder, allocation: Allocation) -> float:
    """An allocation from an earlier release may lack `starts_at`. One in a reservation keeps nothing from others."""
    spec = builder.job.spec
    pool = builder.view.pool
    if pool is None or allocation.is_reserved:
        return math.inf
    if allocation.starts_at is None:
        return allocation.ends_at or math.inf
    seconds = max(MIN_START_SECONDS, min(spec.max_run_seconds or math.inf, MAX_START_SECONDS))
    if spec.start_date_time is not None or spec.schedule is not None:
        seconds += pool.spec.lead_seconds
    if (tier := pool.spec.elastic_tier) is not None:
        seconds += tier.provision_timeout_seconds
    return allocation.starts_at + seconds


def late_event(allocation: Allocation) -> Event:
    message = f"has not started on {allocation.node} in time, and gives up its capacity to the jobs that are waiting"
    return Event("JobUpdated", message, "Warning")
