"""Tries a service again after it has reached its restart limit.

The job keeps its verdict until a try has succeeded, so its bundle, its rollout and the alerts see a single failure.
"""

from __future__ import annotations

from rmctl.controllers.kinds.job.core import restart_policy
from rmctl.controllers.kinds.job.core.decision import MAX_RECOVERY_SECONDS, RECOVERY_MARGIN_SECONDS, DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import Running
from rmctl.controllers.kinds.job.core.restart_policy import NO_EXCLUSION, InstanceEnd, Recovery, without_failures
from rmctl.controllers.kinds.job.core.transitions import to_failed, to_pending
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.controllers.workloads.retry_rules import NEVER_READY, suggest_end_time
from rmctl.controllers.workloads.rollout.proof import PROOF_SECONDS, program_version, ready_since
from rmctl.resources.kinds.job import RETRY_INTERVAL_SECONDS, Job, JobStatus, Retry
from rmctl.resources.model import updated
from rmctl.resources.records.event import Event
from rmctl.resources.values import changed


def try_again(builder: DecisionBuilder) -> DecisionBuilder:
    """Begin a try that is due, or clear the failure once a try has succeeded."""
    retry = builder.status.retry
    status = builder.status
    if retry is None:
        return builder
    if builder.wanted_allocation is not None:
        return _recover_if_stable(builder, retry)
    if not builder.view.keeps_trying:
        return changed(builder, status=_without_retry(builder.job, status, builder.view.final_limit))
    if status.phase != "dropped" or not builder.job.spec.active:
        return builder
    if builder.now < retry.at:
        at = min(retry.at, builder.now + RETRY_INTERVAL_SECONDS)  # the clock may have been set back
        return builder.with_status(retry=updated(retry, at=at))
    # On the same node, the job keeps its address, so the jobs that refer to it are not restarted.
    return builder.transition(to_pending).with_status(
        next_node=None if status.last_exit is None else status.last_exit.node, **NO_EXCLUSION
    )


def _recover_if_stable(builder: DecisionBuilder, retry: Retry) -> DecisionBuilder:
    state = builder.wanted_state
    is_ready = isinstance(state, Running) and state.row.state == "ready" and state.row.ready
    if not is_ready or builder.view.node(builder.status.node or "").silent:
        return builder.with_status(retry=updated(retry, ready_since=None))
    since = min(retry.ready_since or builder.now, builder.now)
    if builder.now < since + retry.min_ready_seconds:
        return builder.with_status(retry=updated(retry, ready_since=since)).requeue_at(since + retry.min_ready_seconds)
    return recovered(builder).adding(events=(Event("JobUpdated", "has recovered after reaching its restart limit"),))


def recovered(builder: DecisionBuilder) -> DecisionBuilder:
    """Clear the failure, which gives the job its restarts back. Its `after` stays met."""
    status = updated(builder.status, verdict=None, terminal=None, retry=None)
    return changed(builder, status=updated(without_failures(builder.job, status), launches=status.launches))


def with_first_try(builder: DecisionBuilder, end: InstanceEnd, recovery: Recovery) -> Recovery:
    """Schedule a try if `recovery` has just marked a service that keeps trying."""
    verdict = recovery.status.verdict
    if verdict is None or verdict.reason != "RestartCeiling":
        return recovery
    cause = builder.view.final_limit
    if builder.view.proof is None and not builder.job.spec.retries_until_end:
        cause = cause or NEVER_READY
    if cause:
        return changed(recovery, status=_without_retry(builder.job, recovery.status, cause))
    return changed(recovery, status=updated(recovery.status, retry=_next_try(builder, end)))


def _without_retry(job: Job, status: JobStatus, cause: str) -> JobStatus:
    """Make the failure final. If the job asked to be retried, its verdict says why it is not."""
    if status.verdict is None or not job.spec.states_retry:
        return updated(status, retry=None)
    message = f"{status.verdict.message}; `retry` does not apply, because {cause}{suggest_end_time(job.spec)}"
    return to_failed(status, updated(status.verdict, message=message))


def keeps_cloud_instance(builder: DecisionBuilder) -> bool:
    """Return True if a failed job that states `retry` holds its capacity on a cloud instance until the next try.

    Otherwise each try could cost a launch and a boot, until `machinesPerJobPerHour` kept the job down for an hour.
    """
    spec = builder.job.spec
    pool = builder.view.pool
    if builder.status.retry is None or not (spec.active and spec.states_retry) or pool is None:
        return False
    elastic = {tier.name for tier in pool.spec.tiers if tier.scale_out == "elastic"}
    nodes = (builder.view.fleet.node(allocation.node) for allocation in builder.ended_allocations)
    return any(node is not None and node.tier in elastic for node in nodes)


def after_failed_try(builder: DecisionBuilder, end: InstanceEnd) -> Recovery:
    """Wait for the next try, without an event."""
    return Recovery(restart_policy.after_failed_try(builder.status, end, _next_try(builder, end)))


def _next_try(builder: DecisionBuilder, end: InstanceEnd) -> Retry:
    """A job without a probe is ready after a second, so a try has to outlive an instance that was ready and failed."""
    row = builder.view.instance(builder.wanted)
    seconds = 0.0
    if row is not None and row.ready_at is not None:
        seconds = min(end.exit.ran_seconds + RECOVERY_MARGIN_SECONDS, MAX_RECOVERY_SECONDS[-1])
    unproven = builder.view.proof != "thisVersion"
    return Retry(at=builder.now + RETRY_INTERVAL_SECONDS, min_ready_seconds=seconds, unproven=unproven)


def record_proof(builder: DecisionBuilder) -> DecisionBuilder:
    """Record a version that has been ready for a minute when its Ready condition changes, which needs no extra write.

    An unfinished minute continues unless the instance is known to have stopped being ready.
    """
    before = builder.job.status
    if not before.ever_ran:
        return builder
    if before.kept and not builder.status.kept:
        since = before.ready_at
    elif _is_still_proving(builder):
        return builder
    else:
        since = ready_since(before)
    if since is None:
        return _close_unfinished_minute(builder)
    return _record_ready_period(builder, since)


def _is_still_proving(builder: DecisionBuilder) -> bool:
    """Return True if the job is ready, and has no unfinished minute from another instance or version."""
    if ready_since(builder.status) is None:
        return False
    return builder.job.status.proof_started_at is None or _may_still_be_ready(builder)


def _close_unfinished_minute(builder: DecisionBuilder) -> DecisionBuilder:
    before = builder.job.status
    if before.proof_started_at is None or _may_still_be_ready(builder):
        return builder
    row = builder.view.instance(before.instance_id or "")
    if row is not None and row.cause == "exited":  # its node has returned, and says how long it ran
        return _record_ready_period(builder, before.proof_started_at)
    return builder.with_status(proof_started_at=None)


def _record_ready_period(builder: DecisionBuilder, since: float) -> DecisionBuilder:
    """Record the version if the period has proven it, or else the period's start if it may be continuing."""
    if (version := _find_proven_version(builder, since)) is not None:
        return builder.with_status(proven_version=version, proof_started_at=None)
    started_at = since if _may_still_be_ready(builder) else None
    if started_at == builder.job.status.proof_started_at:
        return builder
    return builder.with_status(proof_started_at=started_at)


def _may_still_be_ready(builder: DecisionBuilder) -> bool:
    """Return True if the same instance, with the same version, is either ready or on a silent node."""
    job = builder.job
    if builder.status.instance_id != job.status.instance_id or job.spec.runs_to_completion:
        return False
    if ready_since(builder.status) is None and builder.wanted_life not in ("unheard", "presumedLost"):
        return False
    return not _may_have_new_version(job)


def _find_proven_version(builder: DecisionBuilder, since: float) -> str | None:
    """Return the instance's version if it has been ready for a minute, counted from `since`."""
    job = builder.job
    before = builder.job.status
    if builder.now - since < PROOF_SECONDS or job.spec.runs_to_completion:
        return None
    row = builder.view.instance(before.instance_id or "")
    ready_at = min(before.ready_at or 0, since)  # a time from a fast clock is clamped anew with every report
    if row is not None and not row.alive and row.at - ready_at < PROOF_SECONDS:
        return None  # it exited while the server was down
    if _may_have_new_version(job):
        return before.proven_version or before.run_fingerprint  # its spec is gone, but it has proven the entry
    return program_version(job.spec)


def _may_have_new_version(job: Job) -> bool:
    """Return True if the job's spec may no longer be the version that its stored status describes."""
    if job.status.observed_generation == job.generation and not job.status.kept:
        return False
    may_have_new_files = job.spec.reload_signal is not None and bool(job.spec.files)
    same_run = updated(job.spec, restarted_at=job.status.restarted_at)
    return may_have_new_files or run_fingerprint(same_run) != job.status.run_fingerprint
