"""Ends a job at its `endDateTime`, and runs it again if that time is postponed, removed, or was never reached."""

from __future__ import annotations

import math
from collections.abc import Iterable

from rmctl.controllers.fleet.changes import Prolong
from rmctl.controllers.kinds.job.core import exits, restart_fields
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import Exited
from rmctl.controllers.kinds.job.core.transitions import back_to_failed, to_completed
from rmctl.controllers.kinds.job.moves import record as move_record
from rmctl.controllers.kinds.job.replace import control, cron
from rmctl.controllers.kinds.job.start.time_limit import find_reservation
from rmctl.controllers.workloads.disruption.policy import Request
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.resources.instants import earliest, whole_milliseconds
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.event import Event

REASON = "the job reached its endDateTime"


def stop_when_reached(builder: DecisionBuilder) -> DecisionBuilder:
    return enforce(builder, builder.view.allocations)


def enforce(builder: DecisionBuilder, allocations: Iterable[Allocation]) -> DecisionBuilder:
    spec = builder.job.spec
    status = builder.status
    end = None if spec.end_date_time is None else whole_milliseconds(spec.end_date_time)
    if end is None and status.ends_at is None:
        return builder
    builder = builder.with_status(ends_at=end)
    if spec.is_over(builder.now) or (status.ended and status.ends_at == end and not _resumes(builder)):
        return builder.with_status(ended=True) if spec.tasks is not None else _end(builder)
    if status.ended:
        builder = builder.with_status(ended=False, run_fingerprint="")  # begins a new run
    if status.observed_generation != builder.job.generation:
        for allocation in allocations:
            if not allocation.is_reserved and allocation.tenure != "borrowed":
                builder = _move_estimate(builder, allocation)
    return builder.requeue_at(end)


def _resumes(builder: DecisionBuilder) -> bool:
    """Whether a job runs again now that the clock has been set back to before its end.

    That setting may be the wrong one, so it must undo a jump. Finite work would be repeated, but a cron job only
    resumes its schedule.
    """
    spec = builder.job.spec
    status = builder.status
    if (spec.runs_to_completion and not spec.is_cron) or status.verdict or status.cancellation:
        return False
    return status.ends_at is not None and status.ends_at > builder.facts.undone_after


def _end(builder: DecisionBuilder) -> DecisionBuilder:
    """Abandon the job's instances, and adopt every later spec without running it. An earlier failure stands."""
    job = builder.job
    allocation = builder.wanted_allocation
    state = builder.wanted_state
    if not builder.status.ended:
        if allocation is not None and isinstance(state, Exited) and not job.spec.is_over(state.row.at):
            builder = cron.after_end(exits.after_end(builder, allocation, state))  # it exited while unobserved
        is_settled = not (builder.outdated or builder.active_move or job.blocker_for("Exited"))
        if builder.status.phase == "completed" and is_settled:
            return builder
        if builder.active_move is not None:
            builder = move_record.end(builder, "aborted", REASON)
        builder = cron.suspend(
            control.end_attempt(builder, Request("endTime"), "stopped", REASON).builder, "at its endDateTime"
        )
        builder = builder.adding(events=(Event("JobUpdated", "has reached its endDateTime"),))
    builder = builder.transition(to_completed if builder.status.verdict is None else back_to_failed)
    return builder.transition(restart_fields.cancel_restart).with_status(
        ended=True,
        run_fingerprint=run_fingerprint(job.spec),
        history_generation=job.spec.history_generation,
        consecutive_failures=0,
        retry=None,
        requeuing=False,
        dependencies_met=True,
    )


def _move_estimate(builder: DecisionBuilder, allocation: Allocation) -> DecisionBuilder:
    """If a reservation is in the way, the job overruns its allocation instead, as it does after a slow start."""
    spec = builder.job.spec
    status = builder.status
    node = builder.view.fleet.node(allocation.node)
    seconds = spec.time_limit_seconds and max(spec.time_limit_seconds, status.time_limit_seconds or 0)
    started_at = status.started_at or max(builder.now, spec.start_date_time or 0)
    ends_at = earliest((spec.stopped_by, seconds and started_at + seconds + spec.stop_grace_seconds))
    if node is None or ends_at == allocation.ends_at:
        return builder
    if obstacle := find_reservation(node, allocation, ends_at or math.inf):
        return builder.adding(events=(Event("JobUpdated", f"may still be running when {obstacle}", "Warning"),))
    return builder.adding(ledger_changes=(Prolong(allocation, ends_at),))
