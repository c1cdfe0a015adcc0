"""Whether a node is kept out of placement, since it refuses starts or its jobs fail right after their start."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.resources.conditions import Condition, condition, find
from rmctl.resources.devices import Device
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import rfc3339, whole_milliseconds
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node, Rejection, Unhealthy
from rmctl.resources.kinds.pool import Health
from rmctl.resources.names import people
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.values import changed

MOST_REJECTIONS = 3
"""The status lists at most so many refusals."""
AT_ONCE_SECONDS = 1.0
"""An instance that ends sooner than this never became ready."""
PROOF_SECONDS = 60.0
"""A node is suspected for this long after its jobs failed. If they run on other nodes, the node is to blame."""
SUSPECT_SECONDS = 5.0
LIVING = ("running", "ready")


@dataclass(frozen=True)
class HealthReport:
    """What counts for and against a node.

    `last_run` and `last_ready` are when one of its live instances last started, and became ready. `ended` are instances
    that failed before they were ready; `elsewhere` are the uids of their jobs that run on another node since.
    """

    refusals: Sequence[Rejection] = ()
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


NOTHING = HealthReport()


@dataclass(frozen=True)
class Streak:
    at: float
    jobs: tuple[str, ...]


def observe(node: Node, rules: Health, reader: FleetReader) -> HealthReport:
    """Reads the live instances only if there are enough failures to matter."""
    since, enough = _counts_from(node, rules, reader.now), rules.rejection_escalation_count
    refused = (record for record in reader.refusals(node.name, since) if not _of_service(record, reader))
    refusals = tuple(map(_rejection, refused))
    ended = [one for one in reader.ended_at_once(node.name, since, AT_ONCE_SECONDS) if _failed(one)]
    matters = node.status.unhealthy is not None or max(len(refusals), len(ended)) >= enough
    living = [one for one in reader.instances(node=node.name) if one.state in LIVING] if matters else []
    suspects = {one.uid for one in ended} if len(ended) >= enough else set()
    return HealthReport(
        refusals=refusals,
        last_run=max((one.started_at or 0.0 for one in living), default=0.0),
        last_ready=max((one.ready_at or 0.0 for one in living), default=0.0),
        ended=tuple(sorted(ended, key=lambda one: (one.at, one.uid))),
        elsewhere=frozenset(uid for uid in suspects if _runs_elsewhere(uid, node.name, reader)),
    )


def assess_health(node: Node, seen: HealthReport, rules: Health, now: float) -> HealthState:
    """An unhealthy node stays so until a job runs on it or the cool-down ends; then only newer failures count."""
    previous, cooldown = node.status.unhealthy, rules.unhealthy_cooldown_ms / 1000
    rejections = _latest({*node.status.rejections, *seen.refusals})
    if previous is not None:
        well = seen.last_run if previous.reason == "Rejections" else seen.last_ready
        if well > previous.since or now >= previous.since + cooldown:
            return HealthState(None, whole_milliseconds(now), rejections)
        return HealthState(previous, node.status.healthy_since, rejections, previous.since + cooldown)
    since = node.status.healthy_since
    seen = _after(seen, since or 0.0)
    mark = _refuses(seen, rules) or _ends_at_once(seen, rules, now)
    if mark is not None and now < mark.since + cooldown:
        return HealthState(mark, since, rejections, mark.since + cooldown)
    suspected = _find_streak(_ends(seen.ended), rules, distinct=True)
    again = now + SUSPECT_SECONDS if suspected is not None and now < suspected.at + PROOF_SECONDS else None
    return HealthState(None, since, rejections, again)


def _after(seen: HealthReport, since: float) -> HealthReport:
    """Without the failures that led to an earlier unhealthy state."""
    refusals = tuple(one for one in seen.refusals if one.at > since)
    return changed(seen, refusals=refusals, ended=tuple(one for one in seen.ended if one.at > since))


def _refuses(seen: HealthReport, rules: Health) -> Unhealthy | None:
    found = _find_streak([(one.at, one.job) for one in seen.refusals], rules, distinct=False)
    if found is None or seen.last_run > found.at:
        return None
    words = f"refused {rules.rejection_escalation_count} starts within {format_duration(_window(rules))}"
    return Unhealthy(since=whole_milliseconds(found.at), reason="Rejections", message=words)


def _ends_at_once(seen: HealthReport, rules: Health, now: float) -> Unhealthy | None:
    found = _find_streak(_ends(one for one in seen.ended if one.uid in seen.elsewhere), rules, distinct=True)
    if found is None or seen.last_ready > found.at:
        return None
    jobs = ", ".join(people(name) for name in found.jobs)
    words = f"{len(found.jobs)} jobs failed right after their start here, and run on other nodes: {jobs}"
    return Unhealthy(since=whole_milliseconds(now), reason="BlackHole", message=words)


def unhealthy_condition(node: Node, state: HealthState, rules: Health) -> Condition | None:
    """None for a node that was never unhealthy."""
    now = state.unhealthy
    if now is not None:
        until = rfc3339(float(int(now.since + rules.unhealthy_cooldown_ms / 1000)))
        last = "; ".join(dict.fromkeys(one.reason for one in state.rejections))
        why = f": {last}" if now.reason == "Rejections" and last else ""
        message = f"{now.message}{why}. The node takes no new jobs until one runs here, or until {until}"
        return condition("Unhealthy", True, now.reason, message)
    if find(node.status.conditions, "Unhealthy") is None:
        return None
    return condition("Unhealthy", False, "Healthy", "takes jobs again")


def devices_condition(node: Node, devices: Sequence[Device], remembered: Iterable[str]) -> Condition | None:
    """Names the devices that failed, and those that are remembered and missing. None if none ever did."""
    missing = sorted(set(remembered) - {device.id for device in devices})
    failed = [f"{device.id} is unhealthy" for device in devices if not device.healthy]
    problems = [*failed, *(f"{name} is missing" for name in missing)]
    if problems:
        return condition("DevicesUnhealthy", True, "Unhealthy", ", ".join(problems))
    if find(node.status.conditions, "DevicesUnhealthy") is None:
        return None
    return condition("DevicesUnhealthy", False, "Healthy", "all devices are healthy")


def _counts_from(node: Node, rules: Health, now: float) -> float:
    return max(
        node.status.healthy_since or 0.0, now - max(rules.unhealthy_cooldown_ms, rules.rejection_backoff_ms) / 1000
    )


def _window(rules: Health) -> float:
    return rules.rejection_backoff_ms / 1000


def _ends(found: Iterable[Instance]) -> list[tuple[float, str]]:
    return [(one.at, one.job or one.uid) for one in found]


def _find_streak(found: Iterable[tuple[float, str]], rules: Health, *, distinct: bool) -> Streak | None:
    """The first time that enough failures fell within the window; with `distinct`, failures of different jobs."""
    needed, window = rules.rejection_escalation_count, _window(rules)
    before: list[tuple[float, str]] = []
    for at, job in sorted(found):
        before = [one for one in before if at - one[0] <= window and not (distinct and one[1] == job)]
        before.append((at, job))
        if len(before) >= needed:
            return Streak(at, tuple(name for _, name in before))
    return None


def _latest(found: Iterable[Rejection]) -> tuple[Rejection, ...]:
    return tuple(sorted(found, key=lambda one: (one.at, one.job, one.reason))[-MOST_REJECTIONS:])


def _rejection(record: EffectRecord) -> Rejection:
    words = record.error or "no reason given"
    reason = f"{record.code}: {words}" if record.code else words
    return Rejection(
        at=whole_milliseconds(record.completed_at or record.created_at), job=people(record.owner.name), reason=reason
    )


def _of_service(record: EffectRecord, reader: FleetReader) -> bool:
    """Whether a node service was refused: that says nothing about other jobs."""
    job = reader.find(record.owner)
    return isinstance(job, Job) and job.spec.node_service


def _failed(one: Instance) -> bool:
    return one.signal is not None or one.code not in (0, None)


def _runs_elsewhere(uid: str, node: str, reader: FleetReader) -> bool:
    return any(one.state == "ready" and one.node != node for one in reader.instances(uid=uid))
