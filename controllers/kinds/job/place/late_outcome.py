"""Handles finite work whose attempt the server has ended without knowing its outcome.

An eviction may never reach its node, and a job is given up early so that the rest of its replica can leave a lost
node. Neither says what became of the process, so the next attempt waits for the node, and a reported success counts.
"""

from __future__ import annotations

from rmctl.controllers.kinds.job.core import give_up, messages, restart_fields
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import InstanceId
from rmctl.controllers.kinds.job.core.restart_policy import completes
from rmctl.controllers.kinds.job.core.transitions import to_completed, to_pending, to_pending_without_verdict
from rmctl.resources.job_classes import is_finite
from rmctl.resources.kinds.job import LastExit
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.event import Event
from rmctl.resources.records.exits import ExitCause

PRESUMED_CAUSES: frozenset[ExitCause] = frozenset({"nodeLost", "evicted", "reclaimed"})


def accept_success(builder: DecisionBuilder) -> DecisionBuilder | None:
    """Complete the job if its last attempt turns out to have succeeded before any stop reached it."""
    row = _find_last_attempt(builder)
    if row is None or row.alive or not completes(builder.job.spec, LastExit.of(row), builder.view.awaited_entries):
        return None
    revived = builder.transition(to_pending_without_verdict).transition(restart_fields.cancel_restart)
    completed = revived.transition(to_completed).with_status(last_exit=LastExit.of(row), ever_ran=True)
    return completed.adding(events=(Event("JobUpdated", f"completed: {row.node} has since reported exit 0"),))


def wait_for_node(builder: DecisionBuilder) -> DecisionBuilder | None:
    """Hold back the next attempt until the last one's lost node returns or is given up."""
    row = _find_last_attempt(builder)
    if row is None or not row.alive:
        return None
    node = builder.view.node(row.node)
    deadline = node.give_up_at
    if deadline is None or builder.now >= deadline:
        return None
    if not give_up.awaits_report(builder.job.spec, builder.view, node, builder.now):
        return None
    message = f"may have finished on {row.node}, which {messages.awaiting_lost_node(row.node, deadline)}"
    pending = builder.releasing_allocations().without_instance().transition(to_pending)
    return pending.holding(
        "Instance", message, Ref("node", row.node), Ref("pool", builder.job.spec.pool), until=deadline
    )


def _find_last_attempt(builder: DecisionBuilder) -> Instance | None:
    """Return the attempt whose end was presumed, unless a later attempt, run or request has superseded it.

    A gang's members restart together, so one member's outcome settles nothing.
    """
    spec = builder.job.spec
    status = builder.status
    last = status.last_exit
    if last is None or last.cause not in PRESUMED_CAUSES or status.attempt != last.attempt + 1:
        return None
    if spec.gang_size is not None or not is_finite(spec, builder.view.awaited_entries):
        return None
    if status.cancellation is not None or status.ended or status.requeuing or builder.outdated:
        return None
    if spec.schedule is not None:
        run = None if status.schedule is None else status.schedule.run
        if run is None or run.started_at is None:
            return None
    return builder.view.instance(str(InstanceId(builder.job.uid, status.run_generation, last.attempt)))
