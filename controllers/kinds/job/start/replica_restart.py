"""Repeats the wait for `ready` dependencies when a replica that shares a node starts again as a whole.

This wait follows the one for stragglers, and holds back the same commands. Unlike a first start, it never fails the
job, and covers only dependencies that can still become ready: the job was running without the others before.
"""

from __future__ import annotations

from rmctl.controllers.kinds.job.core import instances
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.exits import NODE_CAUSES
from rmctl.resources.kinds.job import Job, JobStatus
from rmctl.resources.names import Ref, job_display_name
from rmctl.resources.records.event import Event
from rmctl.resources.records.exits import FAILURE_CAUSES, ExitCause
from rmctl.resources.status.endings import ending_of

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
        if _may_get_ready(job) and (ready_on != node or _exit_due(builder, job) is not None)
    ]
    if not unready or instances.parse_id(builder.wanted).begin_key in builder.view.effects:
        return None
    if builder.active_move is not None or _was_displaced(builder.status, node):
        return unready[0]
    # The job itself may have been between two attempts when the rest of its replica went down.
    return next((job for job in unready if job.status.ready_at is None and _was_displaced(job.status, node)), None)


def _may_get_ready(job: Job) -> bool:
    is_stopped = job.deleting or not job.spec.active or (job.spec.placing_stopped and not job.status.node)
    return not is_stopped and ending_of(job) is None


def _exit_due(builder: DecisionBuilder, dependency: Job) -> float | None:
    """If the event that ended this job may have hit the dependency too, return when that exit will be known."""
    last = builder.status.last_exit
    status = dependency.status
    if last is None or last.cause not in NODE_WIDE_CAUSES or last.node != status.node:
        return None
    seconds = dependency.spec.stop_grace_seconds + EXIT_REPORT_SECONDS
    is_older = status.started_at is not None and status.started_at < last.at
    return last.at + seconds if is_older and last.at - seconds < builder.now < last.at + seconds else None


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
    placed = wait_on(builder.with_status(address=builder.view.node(node).address or None), node, awaited)
    return placed.holding("WaitingForJob", f"is assigned to {node} and {describe(awaited)}", node=node, cite=cite)


def wait_on(builder: DecisionBuilder, node: str, awaited: Job) -> DecisionBuilder:
    return builder.waiting("WaitingForJob", awaited.ref, Ref("node", node), until=_exit_due(builder, awaited))
