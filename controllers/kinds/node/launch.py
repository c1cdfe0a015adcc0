"""Tracks the launch of a node's instance until its agent connects.

Every kind of failure becomes a `LaunchFailure`. The node is then unschedulable, so that its jobs are rescheduled. The
launch is not retried, and `backoff` decides what later launches should avoid.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from rmctl.controllers.cloud.effect_keys import BOOT_NOTE_ANNOTATION, END_CODE_ANNOTATION, END_MESSAGE_ANNOTATION
from rmctl.controllers.cloud.instance_description import description_of, launch_request
from rmctl.controllers.cloud.provider_requests import ENDED_ANNOTATION, REJECTION_CODES, launch_effect
from rmctl.controllers.cloud.supply import NO_SUPPLY, Supply
from rmctl.controllers.kinds.node import backoff
from rmctl.controllers.kinds.node.backoff import LaunchFailure
from rmctl.controllers.kinds.node.machine import tier_of, trouble_of
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.node import MachineStatus, Node, NodePhase, Terminate
from rmctl.resources.kinds.pool import PoolSpec, Tier
from rmctl.resources.model import updated
from rmctl.resources.reasons import NodeReason
from rmctl.resources.records.effect import Effect, EffectRecord
from rmctl.resources.records.machine import BOOT_TIMEOUT, SKIPPED, THROTTLED, UNREACHABLE, LaunchBackoff
from rmctl.resources.values import changed

UNREACHABLE_SECONDS = 60.0
"""How long to retry a launch against an unresponsive provider, unless the provision timeout is shorter."""


@dataclass(frozen=True)
class LaunchView:
    pool: PoolSpec | None
    effect: EffectRecord | None
    agents: str = ""
    """The address to which the instance's agent connects."""
    default_region: str = ""
    supply: Supply = NO_SUPPLY
    has_allocations: bool = False
    is_planned: bool = False
    """Whether the pool's current action is waiting for the instance. Its jobs get allocations only after the boot."""
    server_started_at: float = 0.0
    deadline: float = math.inf
    """When the first job that is moving to this node will be evicted from its current one."""


@dataclass(frozen=True)
class Launch:
    """The assessment of a node whose agent has not connected yet."""

    phase: NodePhase
    status: MachineStatus
    ready: Condition
    effects: tuple[Effect, ...] = ()
    cancel: tuple[str, ...] = ()
    terminate: Terminate | None = None
    backoffs: tuple[LaunchBackoff, ...] = ()
    next_check: float | None = None


def assess(node: Node, view: LaunchView, now: float) -> Launch:
    status = node.status.machine or MachineStatus(ordered_at=now)
    if node.deleting:
        status = _with_problem(status, "the node is being deleted")
    effect = view.effect
    if effect is None:
        return _begin(node, view, status)
    tier = tier_of(node, view.pool)
    if effect.state == "applied" and status.booting_since is None:
        status = updated(status, booting_since=now)
    unreachable_since = (status.unreachable_since or now) if _is_unreachable(effect) else None
    status = updated(status, unreachable_since=unreachable_since)
    backoffs = () if unreachable_since is None else backoff.while_unreachable(node, view.supply, now)
    seconds = max(now - max(status.ordered_at, view.server_started_at), 0.0)  # downtime is not the provider's fault
    failure = _failure(node, effect, tier, status, now) or _too_slow_for_deadline(view, effect, tier, seconds, now)
    if not status.problem and failure is not None:
        backoffs = backoff.after_launch_failure(failure, seconds, node, view.pool, view.supply, now, view.deadline)
        status = _with_problem(status, failure.problem)
    elif not effect.final and (reason := _reason_to_withdraw(node, view, effect, tier, now - status.ordered_at)):
        status = _with_problem(status, reason)
    return changed(_progress(node, effect, tier, status, now), backoffs=backoffs)


def _begin(node: Node, view: LaunchView, status: MachineStatus) -> Launch:
    instance = description_of(node, view.pool)
    if instance is None:
        problem = f"its tier no longer has the instance type {node.spec.instance_type}"
        return Launch("terminated", _with_problem(status, problem), _not_ready("ProvisionFailed", problem))
    effect = launch_effect(node.spec.provider, 1, launch_request(node, instance, view.agents, view.default_region))
    ready = _not_ready("Provisioning", "its instance is being launched")
    return Launch("prospective", status, ready, effects=() if node.deleting else (effect,))


def _failure(node: Node, effect: EffectRecord, tier: Tier, status: MachineStatus, now: float) -> LaunchFailure | None:
    """Return the launch's failure, if any. A rejection is a failure even if an earlier call may still succeed."""
    provider, timeout = node.spec.provider, tier.provision_timeout_seconds
    error = effect.error or effect.code or "no reason given"
    if effect.state == "rejected" or (not effect.final and effect.code in REJECTION_CODES):
        return LaunchFailure(effect.code or "", error, f"{provider} rejected the launch: {error}")
    if ENDED_ANNOTATION in node.annotations:
        reason = node.annotations.get(END_MESSAGE_ANNOTATION)
        message = f"{effect.external_ref} terminated before its agent connected" + (f": {reason}" if reason else "")
        code = node.annotations.get(END_CODE_ANNOTATION, "TERMINATED")
        return LaunchFailure(code, reason or message, message, accepted=True)
    since, last_attempt_at = status.unreachable_since, effect.started_at or 0.0
    if since is not None and last_attempt_at - since >= UNREACHABLE_SECONDS:  # queueing time does not count
        return LaunchFailure(UNREACHABLE, error, f"{provider} is not responding: {error}")
    if now < status.ordered_at + timeout or (not effect.final and not effect.attempts):
        return None
    within = f"within {format_duration(timeout)}"
    if effect.state == "applied":
        message = f"the agent on {effect.external_ref} did not connect {within}"
        return LaunchFailure(BOOT_TIMEOUT, message, message, accepted=True)
    error = effect.error or "no response"
    code = THROTTLED if effect.code == THROTTLED else UNREACHABLE
    return LaunchFailure(code, error, f"{provider} did not accept the launch {within}: {error}")


def _too_slow_for_deadline(
    view: LaunchView, effect: EffectRecord, tier: Tier, seconds: float, now: float
) -> LaunchFailure | None:
    """Stop retrying a launch that the provider has not accepted, while a later tier can still meet the deadline."""
    trouble = trouble_of(effect)
    if trouble is None or not backoff.is_out_of_time(seconds, tier, view.pool, view.deadline - now):
        return None
    problem = f"{effect.provider} did not accept the launch in time for a drain's deadline: {trouble.message}"
    return LaunchFailure(SKIPPED, trouble.message, problem)


def _is_unreachable(effect: EffectRecord) -> bool:
    trouble = trouble_of(effect)
    return trouble is not None and trouble.reason == "Unreachable"


def _reason_to_withdraw(
    node: Node, view: LaunchView, effect: EffectRecord, tier: Tier, age_seconds: float
) -> str | None:
    """Return why a pending launch should be abandoned through no fault of the provider, or None."""
    if age_seconds >= tier.provision_timeout_seconds:
        return f"the launch was not sent within {format_duration(tier.provision_timeout_seconds)}"
    launched_for_jobs = node.spec.tier is not None and node.spec.spare is None and not view.is_planned
    return "no job needs it anymore" if effect.error and launched_for_jobs and not view.has_allocations else None


def _progress(node: Node, effect: EffectRecord, tier: Tier, status: MachineStatus, now: float) -> Launch:
    failed = _not_ready("ProvisionFailed", status.problem)
    if effect.state == "rejected":
        return Launch("terminated", status, failed)
    if effect.state != "applied" and status.problem:
        ready = _not_ready("ProvisionFailed", f"its launch was abandoned: {status.problem}")
        return Launch("prospective", status, ready, cancel=() if effect.cancelled else (effect.key,))
    if effect.state != "applied":
        error = f": {effect.error}" if effect.error else ""
        return _waiting("prospective", status, tier, f"its instance is starting{error}", now)
    if effect.cancelled or ENDED_ANNOTATION in node.annotations:
        return Launch("booting", status, failed, terminate=Terminate(issued_at=now, reason=status.problem))
    state = node.annotations.get(BOOT_NOTE_ANNOTATION, "is booting")
    return _waiting("booting", status, tier, f"{effect.external_ref} {state}", now)


def _waiting(phase: NodePhase, status: MachineStatus, tier: Tier, progress: str, now: float) -> Launch:
    """Report a launch in progress.

    Its jobs are rescheduled at the provision timeout, but the agent may connect until the startup grace period ends.
    """
    timeout_at = status.ordered_at + tier.provision_timeout_seconds
    grace_ends_at = status.ordered_at + tier.startup_grace_seconds
    expired = now >= grace_ends_at
    deadline = timeout_at if now < timeout_at else grace_ends_at
    consequence = "its jobs will be rescheduled" if now < timeout_at else "the instance will be terminated"
    return Launch(
        phase,
        status,
        _not_ready("Booting", f"{progress}; unless it connects by {rfc3339(float(int(deadline)))}, {consequence}"),
        terminate=Terminate(issued_at=now, reason="startup grace period expired: its agent never connected")
        if expired
        else None,
        next_check=deadline if now < deadline else None,
    )


def _with_problem(status: MachineStatus, problem: str) -> MachineStatus:
    """Record a problem unless there already is one, so that a launch fails only once."""
    return status if status.problem else updated(status, problem=problem)


def _not_ready(reason: NodeReason, message: str) -> Condition:
    return condition("Ready", False, reason, message)
