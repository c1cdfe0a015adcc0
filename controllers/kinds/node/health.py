"""Detects unhealthy nodes: those that reject starts, or whose jobs fail immediately after starting."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.node.capacity import GPU
from rmctl.resources.commands import quoted
from rmctl.resources.conditions import Condition, condition, find
from rmctl.resources.devices import Device
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import rfc3339, whole_milliseconds
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node, Rejection, Unhealthy
from rmctl.resources.kinds.pool import Health
from rmctl.resources.names import job_display_name
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.effect import NO_CAPACITY, EffectRecord
from rmctl.resources.records.gpu_variables import GPU_UUID
from rmctl.resources.values import changed

MAX_REJECTIONS = 3
"""Maximum number of rejections listed in the status."""
IMMEDIATE_FAILURE_SECONDS = 1.0
"""An instance that exits within this time is treated as never having been ready."""
SUSPICION_SECONDS = 60.0
"""How long a node stays suspect after its jobs fail. If they then run on other nodes, the node is at fault."""
SUSPECT_POLL_SECONDS = 5.0
LIVE_STATES = ("running", "ready")


@dataclass(frozen=True)
class HealthReport:
    """The evidence about a node's health.

    `last_run` and `last_ready` are the latest times at which a live instance started and became ready. `ended` lists
    the instances that failed before becoming ready, and `elsewhere` the UIDs of their jobs that now run on other nodes.
    """

    rejections: Sequence[Rejection] = ()
    last_run: float = 0.0
    last_ready: float = 0.0
    ended: Sequence[Instance] = ()
    elsewhere: frozenset[str] = frozenset()


@dataclass(frozen=True)
class HealthState:
    unhealthy: Unhealthy | None = None
    healthy_since: float | None = None
    rejections: tuple[Rejection, ...] = ()
    next_check: float | None = None


EMPTY_REPORT = HealthReport()


@dataclass(frozen=True)
class Streak:
    at: float
    jobs: tuple[str, ...]


def observe(node: Node, rules: Health, reader: FleetReader) -> HealthReport:
    """Gather the evidence. Live instances are read only if the node is unhealthy or has reached the threshold."""
    since, threshold = _counts_from(node, rules, reader.now), rules.rejection_escalation_count
    rejected = (record for record in reader.rejections(node.name, since) if not _is_node_service(record, reader))
    rejections = tuple(_rejection(record) for record in rejected if not _was_overbooked(record, node, reader))
    ended = [
        instance for instance in reader.early_exits(node.name, since, IMMEDIATE_FAILURE_SECONDS) if _failed(instance)
    ]
    matters = node.status.unhealthy is not None or max(len(rejections), len(ended)) >= threshold
    live = (
        [instance for instance in reader.instances(node=node.name) if instance.state in LIVE_STATES] if matters else []
    )
    suspects = {instance.uid for instance in ended} if len(ended) >= threshold else set()
    return HealthReport(
        rejections=rejections,
        last_run=max((instance.started_at or 0.0 for instance in live), default=0.0),
        last_ready=max((instance.ready_at or 0.0 for instance in live), default=0.0),
        ended=tuple(sorted(ended, key=lambda instance: (instance.at, instance.uid))),
        elsewhere=frozenset(uid for uid in suspects if _runs_elsewhere(uid, node.name, reader)),
    )


def assess_health(node: Node, report: HealthReport, rules: Health, now: float) -> HealthState:
    """Assess the node. It stays unhealthy until a job runs on it or the cooldown ends; older failures then expire."""
    previous, cooldown = node.status.unhealthy, rules.unhealthy_cooldown_ms / 1000
    rejections = _latest({*node.status.rejections, *report.rejections})
    if previous is not None:
        succeeded_at = report.last_run if previous.reason == "Rejections" else report.last_ready
        if succeeded_at > previous.since or now >= previous.since + cooldown:
            return HealthState(None, now, rejections)
        return HealthState(previous, node.status.healthy_since, rejections, previous.since + cooldown)
    since = node.status.healthy_since
    report = _after(report, since or 0.0)
    unhealthy = _check_rejections(report, rules) or _check_immediate_failures(report, rules, now)
    if unhealthy is not None and now < unhealthy.since + cooldown:
        return HealthState(unhealthy, since, rejections, unhealthy.since + cooldown)
    suspected = _find_streak(_failure_times(report.ended), rules, distinct=True)
    next_check = (
        now + SUSPECT_POLL_SECONDS if suspected is not None and now < suspected.at + SUSPICION_SECONDS else None
    )
    return HealthState(None, since, rejections, next_check)


def _after(report: HealthReport, since: float) -> HealthReport:
    """Drop the failures that caused an earlier unhealthy period."""
    rejections = tuple(rejection for rejection in report.rejections if rejection.at > since)
    return changed(
        report, rejections=rejections, ended=tuple(instance for instance in report.ended if instance.at > since)
    )


def _check_rejections(report: HealthReport, rules: Health) -> Unhealthy | None:
    streak = _find_streak([(rejection.at, rejection.job) for rejection in report.rejections], rules, distinct=False)
    if streak is None or report.last_run > streak.at:
        return None
    message = f"rejected {rules.rejection_escalation_count} starts within {format_duration(_window(rules))}"
    return Unhealthy(since=whole_milliseconds(streak.at), reason="Rejections", message=message)


def _check_immediate_failures(report: HealthReport, rules: Health, now: float) -> Unhealthy | None:
    streak = _find_streak(
        _failure_times(instance for instance in report.ended if instance.uid in report.elsewhere), rules, distinct=True
    )
    if streak is None or report.last_ready > streak.at:
        return None
    jobs = ", ".join(job_display_name(name) for name in streak.jobs)
    message = f"{len(streak.jobs)} jobs failed immediately on this node but are running on other nodes: {jobs}"
    return Unhealthy(since=now, reason="BlackHole", message=message)


def unhealthy_condition(node: Node, state: HealthState, rules: Health) -> Condition | None:
    """Return the Unhealthy condition, or None if the node has never been unhealthy."""
    unhealthy = state.unhealthy
    if unhealthy is not None:
        until = rfc3339(float(int(unhealthy.since + rules.unhealthy_cooldown_ms / 1000)))
        last = "; ".join(dict.fromkeys(rejection.reason for rejection in state.rejections))
        why = f": {last}" if unhealthy.reason == "Rejections" and last else ""
        message = f"{unhealthy.message}{why}. The node accepts no new jobs until a job runs on it, or until {until}"
        return condition("Unhealthy", True, unhealthy.reason, message)
    if find(node.status.conditions, "Unhealthy") is None:
        return None
    return condition("Unhealthy", False, "Healthy", "is accepting jobs again")


def devices_condition(node: Node, devices: Sequence[Device], remembered: Iterable[str]) -> Condition | None:
    """Return a condition that lists the failed and missing devices, or None if there have never been any."""
    missing = sorted(set(remembered) - {device.id for device in devices})
    failed = [f"{device.id} is unhealthy" for device in devices if not device.healthy]
    problems = [*failed, *(f"{name} is missing" for name in missing)]
    if problems:
        return condition("DevicesUnhealthy", True, "Unhealthy", ", ".join(problems))
    if find(node.status.conditions, "DevicesUnhealthy") is None:
        return None
    return condition("DevicesUnhealthy", False, "Healthy", "all devices are healthy")


def missing_gpus(node: Node, before: Sequence[Device], devices: Sequence[Device]) -> tuple[str, ...]:
    """Return the physical GPUs that the driver no longer lists. A MIG instance stands for its GPU."""
    known = {device.id for device in before}
    has_new_file = any(each.kind == GPU and each.id not in known and not _is_from_driver(each) for each in devices)
    expected = {device.parent or device.id for device in before if _is_from_driver(device) and not has_new_file}
    expected.update(node.status.missing_gpus or ())
    return tuple(
        sorted(expected.difference((device.parent or device.id for device in devices), node.spec.retired_gpus))
    )


def _is_from_driver(device: Device) -> bool:
    """The agent gives this attribute to every GPU that it has discovered."""
    return "migCapable" in device.attributes and bool(GPU_UUID.fullmatch(device.id))


def failed_gpus_condition(node: Node, devices: Sequence[Device], missing: Sequence[str]) -> Condition | None:
    retired = node.spec.retired_gpus
    failed = [each.id for each in devices if each.kind == GPU and not each.healthy and each.id not in retired]
    problems = [*(f"{name} is unhealthy" for name in failed), *(f"{name} is missing" for name in missing)]
    if not problems:
        return None
    accept = quoted("patch", node.ref, "--patch", json.dumps({"spec": {"retiredGpus": [*retired, *failed, *missing]}}))
    return condition("GpuFailed", True, "Unhealthy", f"{', '.join(problems)}. To accept the loss, run {accept}")


def _counts_from(node: Node, rules: Health, now: float) -> float:
    return max(
        node.status.healthy_since or 0.0, now - max(rules.unhealthy_cooldown_ms, rules.rejection_backoff_ms) / 1000
    )


def _window(rules: Health) -> float:
    return rules.rejection_backoff_ms / 1000


def _failure_times(instances: Iterable[Instance]) -> list[tuple[float, str]]:
    return [(instance.at, instance.job or instance.uid) for instance in instances]


def _find_streak(failures: Iterable[tuple[float, str]], rules: Health, *, distinct: bool) -> Streak | None:
    """Return the first streak that reaches the threshold in the window. If `distinct` is set, each job counts once."""
    needed, window = rules.rejection_escalation_count, _window(rules)
    recent: list[tuple[float, str]] = []
    for at, job in sorted(failures):
        recent = [failure for failure in recent if at - failure[0] <= window and not (distinct and failure[1] == job)]
        recent.append((at, job))
        if len(recent) >= needed:
            return Streak(at, tuple(name for _, name in recent))
    return None


def _latest(rejections: Iterable[Rejection]) -> tuple[Rejection, ...]:
    return tuple(
        sorted(rejections, key=lambda rejection: (rejection.at, rejection.job, rejection.reason))[-MAX_REJECTIONS:]
    )


def _rejection(record: EffectRecord) -> Rejection:
    error = record.error or "no reason given"
    reason = f"{record.code}: {error}" if record.code else error
    return Rejection(
        at=whole_milliseconds(record.completed_at or record.created_at),
        job=job_display_name(record.owner.name),
        reason=reason,
    )


def _is_node_service(record: EffectRecord, reader: FleetReader) -> bool:
    """Return True if the rejected job belongs to a node service. Such rejections do not count against the node."""
    job = reader.find(record.owner)
    return isinstance(job, Job) and job.spec.node_service


def _was_overbooked(record: EffectRecord, node: Node, reader: FleetReader) -> bool:
    """Return True if the job was placed on an instance's declared size, before its agent reported a smaller one."""
    if record.code != NO_CAPACITY or node.spec.provider == "agent":
        return False
    facts = reader.facts(node.name)
    return facts is not None and record.created_at < facts.steady_since


def _failed(instance: Instance) -> bool:
    return instance.signal is not None or instance.code not in (0, None)


def _runs_elsewhere(uid: str, node: str, reader: FleetReader) -> bool:
    return any(instance.state == "ready" and instance.node != node for instance in reader.instances(uid=uid))
