"""Repeats the wait for `ready` dependencies when a replica that shares a node starts again as a whole.

This wait follows the one for stragglers, and holds back the same commands. Unlike a first start, it never fails the
job, and covers only dependencies that can still become ready: the job was running without the others before.
"""

from __future__ import annotations

from rmctl.controllers.kinds.job import instances, shared_node
from rmctl.controllers.kinds.job.decision import DecisionBuilder
from rmctl.controllers.kinds.job.exits import NODE_CAUSES
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.job import Job, JobStatus
from rmctl.resources.names import job_display_name
from rmctl.resources.records.event import Event
from rmctl.resources.records.exits import FAILURE_CAUSES, ExitCause

OWN_CAUSES: frozenset[ExitCause] = frozenset({*FAILURE_CAUSES, "internalError", "timeLimit"})
"""The exit causes that concern a single job rather than its node."""
NODE_WIDE_CAUSES: frozenset[ExitCause] = NODE_CAUSES | {"engineRestarted"}
EXIT_REPORT_SECONDS = 5.0
"""The time allowed for an agent to notice and report an exit."""


def find_awaited(builder: DecisionBuilder, node: str) -> Job | None:
    """Return a dependency that must become ready on `node` before the desired instance may start there."""
    unready = [
        job
        for job, ready_on in builder.view.replica_dependencies
        if _may_get_ready(job) and (ready_on != node or _may_be_going_down(builder, job))
    ]
    if not unready or instances.parse_id(builder.wanted).begin_key in builder.view.effects:
        return None
    if builder.active_move is not None or _was_displaced(builder.status, node):
        return unready[0]
    # The job itself may have been between two attempts when the rest of its replica went down.
    return next((job for job in unready if job.status.ready_at is None and _was_displaced(job.status, node)), None)


def _may_get_ready(job: Job) -> bool:
    is_stopped = job.deleting or not job.spec.active or (job.spec.placing_stopped and not job.status.node)
    return not is_stopped and job.status.phase not in ("completed", "dropped")


def _may_be_going_down(builder: DecisionBuilder, dependency: Job) -> bool:
    """Return True if the event that ended this job may have hit the dependency too. Exits are reported one by one."""
    last, status = builder.status.last_exit, dependency.status
    if last is None or last.cause not in NODE_WIDE_CAUSES or last.node != status.node:
        return False
    is_recent = abs(builder.now - last.at) < dependency.spec.stop_grace_seconds + EXIT_REPORT_SECONDS
    return is_recent and status.started_at is not None and status.started_at < last.at


def _was_displaced(status: JobStatus, node: str) -> bool:
    """Return False if the job's last instance ran on `node`, and ended for a reason of its own."""
    last = status.last_exit
    if last is None or last.node != node:
        return True
    return not last.ran_seconds if last.cause == "stopped" else last.cause not in OWN_CAUSES


def describe(awaited: Job) -> str:
    return f"is waiting for {job_display_name(awaited.name)} to be ready"


def wait(builder: DecisionBuilder, node: str, awaited: Job, *, cite: Event | None = None) -> DecisionBuilder:
    """Hold back the start on `node`. The job publishes its address, since the dependency may need it to start."""
    ready = condition("Ready", False, "WaitingForJob", f"is assigned to {node} and {describe(awaited)}")
    placed = builder.with_status(address=builder.view.node(node).address or None)
    return placed.report(ready, placed_on=node, next_reconcile=builder.now + shared_node.RECHECK_SECONDS, cite=cite)
