"""Carries out the requests in a job's status, which are cancel, requeue and signal, and its pool's request to retry.

This runs before the job looks at its instance's exit, so a request that was accepted overrides that exit.
"""

from __future__ import annotations

from rmctl.controllers.fleet.tier_rollouts.rescue import is_retried
from rmctl.controllers.kinds.job.core import effects
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import InstanceId, Running
from rmctl.controllers.kinds.job.core.restart_policy import NO_EXCLUSION, mark_failed, unreported_end, without_verdict
from rmctl.controllers.kinds.job.core.transitions import to_pending_without_backoff
from rmctl.controllers.kinds.job.gate import gate
from rmctl.controllers.kinds.job.gate.gate import Ended
from rmctl.controllers.kinds.job.gate.permits import Deferred
from rmctl.controllers.workloads.disruption.policy import Request
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.controllers.workloads.expansion.gang_fields import gang_of, rerun_time
from rmctl.resources.instants import is_new
from rmctl.resources.kinds.job import Job, Verdict
from rmctl.resources.kinds.job_fields.control import Cancellation
from rmctl.resources.model import updated
from rmctl.resources.records.event import Event
from rmctl.resources.records.exits import ExitCause
from rmctl.resources.values import changed


def carry_out_requests(builder: DecisionBuilder) -> DecisionBuilder:
    if not builder.status.requests:
        return builder
    for request in builder.status.requests:
        if request.action == "requeue":
            builder = _requeue(builder, request.attempt or 0, Request("stop"))
        elif isinstance(state := builder.wanted_state, Running) and request.attempt == builder.status.attempt:
            builder = builder.adding(effects=(effects.signal(builder.job, state.row.id, state.row.node, request),))
    return builder.with_status(requests=())


def stop_if_scaled_to_zero(builder: DecisionBuilder) -> DecisionBuilder:
    """End the instance of a service whose entry has `count: 0`. Finite work finishes, as it does after `rmctl stop`."""
    spec = builder.job.spec
    if not spec.scaled_to_zero or spec.runs_to_completion or builder.wanted_life in (None, "ended"):
        return builder
    if builder.wanted_life in ("allocated", "unsent"):  # a last exit would say that the job has run
        return gate.end_instance(builder, Request("notRunning")).builder
    return end_attempt(builder, Request("scaleToZero"), "stopped", "scaled to zero").builder


def leave_abandoned_machine(builder: DecisionBuilder) -> DecisionBuilder:
    """Give up an attempt that is down because of an abandoned cloud instance. It may have recovered meanwhile."""
    job = builder.job
    pool = builder.view.pool
    if pool is None or pool.status.improvement is None or not is_retried(changed(job, status=builder.status), pool):
        return builder
    if builder.wanted_life == "serving" or builder.active_move is not None or not job.spec.active:
        return builder
    return _requeue(builder, builder.status.attempt, Request("move", made_at=builder.now))  # it is a fix


def _requeue(builder: DecisionBuilder, attempt: int, request: Request) -> DecisionBuilder:
    """Move on to the attempt after `attempt`, whether that one is running, has completed or has failed."""
    if builder.status.attempt <= attempt:
        outcome = end_attempt(builder, request, "requeued", "requeued", gate.attempt_of(builder, attempt + 1))
        builder = outcome.builder
        if isinstance(outcome, Deferred):
            return builder
    status = builder.status
    requeued = updated(
        to_pending_without_backoff(without_verdict(status)),
        requeuing=True,
        dependencies_met=status.dependencies_met,
        gang=status.gang and updated(status.gang, queued_at=builder.now),
        **NO_EXCLUSION,
    )
    return changed(builder, status=requeued).adding(events=(Event("JobUpdated", f"attempt {attempt} was requeued"),))


def enforce_cancellation(builder: DecisionBuilder) -> DecisionBuilder:
    """Keep a cancelled job ended, until it or a member of its gang is restarted, or it becomes a cron job."""
    job = builder.job
    cancellation = builder.status.cancellation
    if cancellation is None:
        return builder
    is_restarted = any(_is_restarted(member, cancellation) for member in gang_of(job, builder.view.sibling_jobs))
    if (job.spec.active and is_restarted) or job.spec.schedule is not None:
        return changed(builder, status=updated(without_verdict(builder.status), cancellation=None))
    if not job.spec.active and job.spec.tasks is None and is_new(job.spec.restarted_at, cancellation.restarted_at):
        # `rmctl stop --now` sets restartedAt too, which a later `rmctl start` must not turn into a restart.
        builder = builder.with_status(cancellation=updated(cancellation, restarted_at=job.spec.restarted_at))
    verdict = Verdict(reason="Cancelled", message=f"cancelled by {cancellation.by}")
    if builder.status.verdict != verdict:
        if job.spec.tasks is None:
            builder = end_attempt(builder, Request("stop"), "cancelled", verdict.message).builder
        builder = changed(builder, status=mark_failed(job, builder.status, verdict).status)
    return builder.with_status(
        run_fingerprint=run_fingerprint(job.spec), history_generation=job.spec.history_generation, requeuing=False
    )


def _is_restarted(member: Job, cancellation: Cancellation) -> bool:
    handled = member.status.cancellation or cancellation
    return member.spec.active and is_new(rerun_time(member.spec), handled.restarted_at)


def end_attempt(
    builder: DecisionBuilder, request: Request, cause: ExitCause, reason: str, successor: InstanceId | None = None
) -> Ended | Deferred:
    """Abandon the desired instance, which the later steps then stop."""
    last_exit = builder.status.last_exit
    if (allocation := builder.wanted_allocation) is not None:
        last_exit = unreported_end(builder.job, builder.status, allocation.node, cause, reason, builder.now).exit
    return gate.end_instance(builder, request, successor=successor, last_exit=last_exit)
