"""Restart policy: decides whether a job completes, restarts or fails permanently when its instance ends."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Literal, NamedTuple

from rmctl.controllers.cloud.launch_limits import image_refusals
from rmctl.controllers.fleet.tier_rollouts.view import rollouts_of
from rmctl.controllers.kinds.job.core import messages, restart_fields
from rmctl.controllers.kinds.job.core.instance_fields import without_instance
from rmctl.controllers.kinds.job.core.transitions import (
    back_to_failed,
    to_backoff,
    to_completed,
    to_failed,
    to_pending,
    to_pending_without_verdict,
)
from rmctl.controllers.messages import refused_start
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.resources.durations import HOUR
from rmctl.resources.job_classes import breaks_bundle, completes_on_success, is_finite
from rmctl.resources.kinds.job import Job, JobSpec, JobStatus, LastExit, Refusal, Retry, Verdict
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.model import updated
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.effect import (
    CANCELLED,
    INVALID_SPEC,
    NO_ACCOUNT,
    NO_IMAGE,
    NO_PATH,
    NO_RUNTIME,
    NODE_SPECIFIC_ERRORS,
    NOT_ALLOWED,
    NOT_SHARED,
    EffectRecord,
)
from rmctl.resources.records.event import Event
from rmctl.resources.records.exits import FAILURE_CAUSES, REQUEUE_CAUSES, ExitCause

RESTART_BACKOFF_SECONDS = (5.0, 10.0, 20.0, 40.0, restart_fields.MAX_BACKOFF_SECONDS)
"""Restart delays, indexed by consecutive failures. The last value repeats."""
STABLE_RUN_SECONDS = 600.0
"""Uptime after which the consecutive failure count is reset."""
DEFAULT_RESTART_LIMIT = 6
MAX_REFUSALS = 20
NO_EXCLUSION = dict.fromkeys(("excluded_node", "excluded_cause", "excluded_reason"))


class RecoveryRule(NamedTuple):
    """The recovery policy for one exit cause."""

    counter: restart_fields.Counter | None = None
    limited: bool = False
    """The restart counts against the restart limit."""
    backoff: bool = False
    always_restarts_services: bool = False
    """The job restarts even with `onRuntimeFailure: drop`, unless it runs to completion."""
    severity: Literal["Normal", "Warning"] = "Normal"


FAILURE = RecoveryRule("failed", limited=True, backoff=True, severity="Warning")
LOSS = RecoveryRule("lost", limited=True, severity="Warning")
RULES: dict[ExitCause, RecoveryRule] = {
    **dict.fromkeys(FAILURE_CAUSES, FAILURE),
    "internalError": RecoveryRule(backoff=True, severity="Warning"),
    "timeLimit": RecoveryRule(severity="Warning"),
    "nodeLost": LOSS,
    "fenced": LOSS,
    "nodeShutdown": RecoveryRule(),
    "engineRestarted": RecoveryRule(always_restarts_services=True),
    "evicted": RecoveryRule("moved"),
    "preempted": RecoveryRule(always_restarts_services=True),
    "reclaimed": RecoveryRule("reclaimed", severity="Warning"),
    "moveLost": RecoveryRule(severity="Warning"),
    **dict.fromkeys(("stopped", "cancelled", "requeued"), RecoveryRule()),
}
OUTAGE_CAUSES = ("internalError", "nodeShutdown", "engineRestarted", "evicted", "reclaimed", "moveLost")
"""Besides those whose restart counts against the limit."""


class InstanceEnd(NamedTuple):
    """How the desired instance ended. `summary` is used in events and verdicts."""

    exit: LastExit
    summary: str


class SlotRefusal(NamedTuple):
    """The rejection of a slot, which has no effect of its own. The fields are those of an `EffectRecord`."""

    target: str
    code: str
    error: str


@dataclass(frozen=True)
class Recovery:
    """The job's status after its instance has ended, and the events to record."""

    status: JobStatus
    events: tuple[Event, ...] = ()
    refused_by: str | None = None
    """The node that rejected the start. It is enqueued so that it can count rejections."""


def after_end(
    job: Job, status: JobStatus, end: InstanceEnd, pool: Pool | None, now: float, awaited: Collection[str] = ()
) -> Recovery:
    """Complete the job, schedule its next attempt, or mark it as failed.

    The exit cause takes precedence over the exit code: code 0 counts as success only if the process exited without
    being asked to stop. `awaited` is as for `classify`.
    """
    last = end.exit
    rule = RULES[end.exit.cause]
    status = restart_fields.end_delay(status)
    if completes(job.spec, last, awaited):
        completed = updated(to_completed(_without_streaks(status)), last_exit=last)
        return Recovery(completed, (Event("JobUpdated", f"completed: {end.summary}"),))
    status = updated(to_pending(_with_streaks(status, last)), last_exit=last, attempt=status.next_attempt)
    recovery = _restart_or_fail(job, status, end, pool, now, awaited)
    status = recovery.status
    if rule is FAILURE:  # the first restart avoids the node on which the job failed
        avoid = status.phase == "backoff" and status.consecutive_failures == 1
        exclusion = {"excluded_node": last.node, "excluded_cause": "failed", "excluded_reason": messages.RECOVERING}
        status = updated(status, **(exclusion if avoid else NO_EXCLUSION))
    message = (
        f"was killed by {end.summary}" if last.cause == "exited" and last.signal and not last.reason else end.summary
    )
    event = Event("JobUpdated", message, rule.severity, {"node": last.node, "attempt": last.attempt})
    return Recovery(status, (event, *recovery.events))


def is_recovering(status: JobStatus) -> bool:
    """Return True if the job is down because it, its node or its instance has failed, or it has been evicted."""
    last = status.last_exit
    return status.owes_restart or (status.node is None and last is not None and last.cause in OUTAGE_CAUSES)


def completes(spec: JobSpec, last: LastExit, awaited: Collection[str]) -> bool:
    return last.is_success and completes_on_success(spec, awaited)


def after_failed_try(status: JobStatus, end: InstanceEnd, retry: Retry) -> JobStatus:
    """Return the status of a failed service whose try has ended too. Its verdict and its counts stay as they are."""
    return updated(back_to_failed(status), last_exit=end.exit, attempt=status.next_attempt, retry=retry)


def reported_end(row: Instance) -> InstanceEnd:
    return InstanceEnd(LastExit.of(row), messages.exit_and_cause(row))


def unreported_end(job: Job, status: JobStatus, node: str, cause: ExitCause, reason: str, now: float) -> InstanceEnd:
    """Build an exit that the server caused or inferred, which has no exit status."""
    last = LastExit(
        at=now,
        ran_seconds=0.0 if status.started_at is None else max(now - status.started_at, 0.0),
        node=node,
        instance_key=status.instance_key or job.spec.role,
        attempt=status.attempt,
        reason=reason,
        cause=cause,
    )
    return InstanceEnd(last, reason)


def _with_streaks(status: JobStatus, last: LastExit) -> JobStatus:
    """Update the counts of consecutive failures and consecutive internal errors."""
    before = _without_streaks(status) if last.ran_seconds >= STABLE_RUN_SECONDS else status
    if last.cause == "internalError":
        return updated(status, consecutive_internal_errors=before.consecutive_internal_errors + 1)
    failures = before.consecutive_failures + 1 if RULES[last.cause] is FAILURE else status.consecutive_failures
    return updated(status, consecutive_failures=failures, consecutive_internal_errors=0)


def _without_streaks(status: JobStatus) -> JobStatus:
    return updated(status, consecutive_failures=0, consecutive_internal_errors=0)


def after_refusal(
    job: Job, status: JobStatus, start: EffectRecord | SlotRefusal, now: float, machine_image: str = ""
) -> Recovery:
    """Handle a rejected start: fail the job if its spec is invalid, or retry elsewhere without counting a restart.

    `machine_image` is set if the node is a new cloud instance.
    """
    status = updated(without_instance(status), attempt=status.next_attempt)
    if start.code == CANCELLED:
        return Recovery(status)
    reason = start.error or start.code or "no reason given"
    event = refusal_event(start)
    if start.code == INVALID_SPEC:
        recovery = mark_failed(job, status, Verdict(reason="InvalidSpec", message=reason))
        return Recovery(recovery.status, (event, *recovery.events), start.target)
    status = updated(
        restart_fields.delay_start(status, now + RESTART_BACKOFF_SECONDS[0]),
        excluded_node=start.target,
        excluded_cause="refused",
        excluded_reason=refused_start(reason),
    )
    status = with_refusal(status, start, now, machine_image)
    is_forgetting = start.code == NO_PATH and len(status.refusals) == MAX_REFUSALS  # it would go round a large pool
    if is_forgetting and not (job.spec.tasks and status.tasks and status.tasks.running):
        recovery = fail_for_paths(job, status, now)
        return Recovery(recovery.status, (event, *recovery.events), start.target)
    return Recovery(status, (event,), start.target)


def fail_for_paths(job: Job, status: JobStatus, now: float) -> Recovery:
    message = messages.describe_refusals(known_refusals(status, now))
    return mark_failed(job, status, Verdict(reason="NoPath", message=message))


def refusal_event(start: EffectRecord | SlotRefusal) -> Event:
    reason = start.error or start.code or "no reason given"
    message = f"{start.target}: {start.code}: {reason}" if start.code else f"{start.target}: {reason}"
    return Event("JobRejected", message, "Warning", {"node": start.target, "code": start.code or ""})


def with_refusal(status: JobStatus, start: EffectRecord | SlotRefusal, now: float, machine_image: str) -> JobStatus:
    """Add a rejected start to `status.refusals` if the node lacks something that the job needs.

    A missing container engine or permission is already visible in the node's labels. It is therefore recorded only for
    a new cloud instance, so that no more instances are launched from the same machine image.
    """
    if start.code not in NODE_SPECIFIC_ERRORS and not (start.code in (NO_RUNTIME, NOT_ALLOWED) and machine_image):
        return status
    others = [refusal for refusal in known_refusals(status, now) if refusal.node != start.target]
    latest = Refusal(
        node=start.target,
        reason=start.error or start.code,
        at=now,
        image=start.code == NO_IMAGE,
        unshared=start.code == NOT_SHARED,
        path=start.code == NO_PATH,
        account=start.code == NO_ACCOUNT,
        machine_image=machine_image,
        repeated=any(refusal.node == start.target for refusal in status.refusals),
    )
    return updated(status, refusals=(*others, latest)[-MAX_REFUSALS:])


def _restart_or_fail(
    job: Job, status: JobStatus, end: InstanceEnd, pool: Pool | None, now: float, awaited: Collection[str]
) -> Recovery:
    """Schedule the next attempt, unless the job's policy or its restart limit forbids one."""
    spec = job.spec
    rule = RULES[end.exit.cause]
    if end.exit.cause == "timeLimit" and spec.active:
        return mark_failed(job, status, Verdict(reason="TimeLimit", message=end.exit.reason or end.summary))
    is_exempt = rule.always_restarts_services and not is_finite(spec, awaited)
    is_exempt = is_exempt or (spec.requeues and end.exit.cause in REQUEUE_CAUSES)
    if spec.requirements.on_runtime_failure == "drop" and spec.active and not is_exempt:
        policy = "onRuntimeFailure is drop"
        if is_finite(spec, awaited) and end.exit.cause in REQUEUE_CAUSES:
            policy = "it runs again only if submitted with --requeue (requeue: true)"
        return mark_failed(job, status, Verdict(reason="Dropped", message=f"{end.summary}; {policy}"))
    if rule.counter is not None:
        status = restart_fields.increment(status, rule.counter)
    if not spec.active or spec.placing_stopped or not (rule.limited or rule.backoff):
        return Recovery(status)
    if not rule.limited:
        due = now + _backoff_seconds(status.consecutive_internal_errors)
        return Recovery(to_backoff(status, due))
    allowed = restart_limit(spec, pool) or 0
    restarts = recent_restarts(status, now)
    if len(restarts) >= allowed and not spec.node_service:
        return mark_failed(job, status, messages.restart_limit_reached(end.summary, allowed, restarts), awaited)
    spacing = _backoff_seconds(status.consecutive_failures)
    due = now + spacing
    if rule.backoff and status.consecutive_failures == 1 and not _may_halt_tier(end.exit, pool):
        # The first delay only keeps two starts apart. Later ones count from the exit, so that a job whose dependency
        # is down does not use up its restart limit sooner.
        due = max(now, due - end.exit.ran_seconds)
    if not rule.backoff and not status.consecutive_failures:  # delay only after a recent restart
        due = max([now, *(at + spacing for at in restarts)])
    return Recovery(restart_fields.owe_restart(to_backoff(status, due)))


def _may_halt_tier(last: LastExit, pool: Pool | None) -> bool:
    """An immediate restart would take the instance again before the pool has seen the crash and cordoned it."""
    rollouts = () if pool is None else rollouts_of(pool)
    return any(each.is_watching and each.halt is None and last.node in each.instances for each in rollouts)


def _backoff_seconds(consecutive_failures: int) -> float:
    return RESTART_BACKOFF_SECONDS[min(max(consecutive_failures, 1), len(RESTART_BACKOFF_SECONDS)) - 1]


def mark_failed(job: Job, status: JobStatus, verdict: Verdict, awaited: Collection[str] = ()) -> Recovery:
    """Mark the job as failed. If its restart limit breaks the bundle, the bundle emits the event instead."""
    dropped = updated(to_failed(status, verdict), excluded_node=None)
    is_breaking = verdict.reason == "RestartCeiling" and breaks_bundle(job.spec, awaited)
    events = () if is_breaking else (Event("JobDropped", verdict.message, "Warning"),)
    return Recovery(dropped, events)


def restart_limit(spec: JobSpec, pool: Pool | None) -> int | None:
    """Return the number of restarts allowed per hour.

    The limit comes from the job, the pool's entry for its failure policy, the pool or the default, in that order. None
    means that no limit applies: the job is either never restarted, or is a node service and always restarted.
    """
    requirements = spec.requirements
    if (requirements.on_runtime_failure == "drop" and not spec.requeues) or spec.node_service:
        return None
    policies = None if pool is None else pool.spec.failure_policies
    policy = None
    if policies is not None:
        policy = policies.prefer_spare if requirements.on_runtime_failure == "preferSpare" else policies.avoid_spare
    default = DEFAULT_RESTART_LIMIT if pool is None else pool.spec.max_restarts_per_hour
    candidates = (requirements.max_restarts_per_hour, None if policy is None else policy.max_restarts_per_hour)
    return next((number for number in candidates if number is not None), default)


def recent_restarts(status: JobStatus, now: float) -> tuple[float, ...]:
    """Return the Unix times of the restarts in the last hour, oldest first."""
    return tuple(at for at in status.restarts.at if now - at <= HOUR)


def known_refusals(status: JobStatus, now: float) -> tuple[Refusal, ...]:
    """Return the recent start rejections, plus older ones that still prevent launches from a machine image."""
    known = (*status.recent_refusals(now), *image_refusals(status, now))
    return tuple(refusal for refusal in status.refusals if refusal in known)


def with_new_run(job: Job, status: JobStatus) -> JobStatus:
    """Return the status for a run of the job's current spec, with the old spec's failure history cleared."""
    return updated(
        restart_fields.end_delay(without_failures(job, status)),
        run_fingerprint=run_fingerprint(job.spec),
        shares_replica=job.spec.shares_replica,
        dependencies_met=False,
        image_digest=None,
        **NO_EXCLUSION,
    )


def without_failures(job: Job, status: JobStatus) -> JobStatus:
    return updated(
        restart_fields.forget_recent(without_verdict(status)),
        history_generation=job.spec.history_generation,
        consecutive_failures=0,
        refusals=(),
        launches=(),
        machines_at=(),
        failed_replacement=None,
    )


def without_verdict(status: JobStatus) -> JobStatus:
    """Let a failed job try again, once its dependencies are met again."""
    if status.verdict is None:
        return status
    return updated(to_pending_without_verdict(status), dependencies_met=False)
