"""Tracks which problems were reported to a destination, and computes the content of its next message."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from rmctl.controllers.kinds.alert.groups import OUTAGE, failing_jobs, failure_of, group_of, is_escalation
from rmctl.controllers.kinds.alert.messages import name_of
from rmctl.resources.durations import HOUR
from rmctl.resources.instants import whole_milliseconds
from rmctl.resources.kinds.alert import Alert, AlertSpec, Delivery, ReportedProblem
from rmctl.resources.model import updated
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.problem import ProblemCondition

MAX_REPORTED = 1000
"""Limit per destination. Further problems are reported as earlier ones resolve."""


class AlertUpdates(NamedTuple):
    """The content of one message. `lasting` holds the already reported problems that are due for a reminder."""

    fresh: Sequence[ProblemCondition]
    lasting: Sequence[ProblemCondition]
    ended: Sequence[ReportedProblem]


def key(problem: ProblemCondition | ReportedProblem) -> tuple[str, str]:
    return problem.uid, problem.condition


def covered_by(problem: ProblemCondition) -> tuple[tuple[str | None, str], ...]:
    """Return the keys of the problems that make this problem redundant."""
    match problem.condition:
        case "CrashLooping":
            return (problem.uid, "Ready"), (problem.owner, "Available"), (problem.owner, "CrashLooping")
        case "Unschedulable":
            return ((problem.uid, "RunOverdue"),)
        case "RunOverdue":
            return ((problem.uid, "Stalled"),)
        case "Ready" if problem.reason == "NoBackend":
            return ((problem.owner, "Available"),)
        case "StaleEdge" | "GpuFailed" | "UnusedVolumes" | "KeptResults" | "UnusedGpus":
            return ((problem.uid, "Ready"),)
        case _:
            return ()


def with_outcome(delivery: Delivery, record: EffectRecord | None) -> Delivery:
    """Apply the outcome of the last message. If delivery failed permanently, the next message repeats everything."""
    if record is None:
        return delivery
    if record.state == "rejected":
        undelivered = tuple(updated(problem, undelivered=True) for problem in (*delivery.ended, *delivery.reported))
        return updated(delivery, reported=undelivered, ended=(), problem=record.error or "rejected")
    if record.state == "applied":
        delivered_at = whole_milliseconds(record.completed_at or record.created_at)
        return updated(delivery, ended=(), problem="", delivered_at=delivered_at)
    return updated(delivery, problem=record.error or delivery.problem)


def with_clearing(
    delivery: Delivery,
    spec: AlertSpec,
    problems: Sequence[ProblemCondition],
    watched: Sequence[ProblemCondition],
    now: float,
) -> Delivery:
    """Start the resolve delay for each reported problem that has cleared, and reset it for each that has recurred.

    A problem stays open as long as its group has a watched problem. Outages are the exception: they clear regardless,
    so that the next outage is reported.
    """
    current = {key(problem): problem for problem in problems}
    active_groups = {failure_of(problem, spec) for problem in watched}
    reported = []
    for record in delivery.reported:
        problem = current.get(key(record))
        group = record.group or ("" if problem is None else failure_of(problem, spec))  # older releases stored none
        is_open = problem is not None or (group in active_groups and record.condition != OUTAGE)
        cleared_at = None if is_open else min(record.cleared_at or now, now)
        recurred = record.recurred or (problem is not None and record.cleared_at is not None)
        reported.append(updated(record, group=group, cleared_at=cleared_at, recurred=recurred))
    return updated(delivery, reported=tuple(reported))


def fold_into_groups(
    delivery: Delivery,
    spec: AlertSpec,
    due: Sequence[ProblemCondition],
    problems: Sequence[ProblemCondition],
    now: float,
) -> tuple[Delivery, list[ProblemCondition]]:
    """Drop due problems that are part of a failure already reported to the destination.

    If a message about that failure is due to be resent, the problems are added to its incident instead, since the
    problem that was originally reported may have cleared.
    """
    reported = {key(record): record for record in delivery.reported}
    uids = {record.uid for record in delivery.reported}
    latest = {record.group: record for record in sorted(delivery.reported, key=lambda record: record.sent_at)}
    jobs = failing_jobs(problems)
    remaining = []
    for problem in due:
        group = failure_of(problem, spec)
        record = latest.get(group)
        has_cause = spec.per_cause and problem.root is not None
        is_news = not has_cause and is_escalation(problem, jobs.get(group, ()), uids)
        if record is None or key(problem) in reported or is_news:
            remaining.append(problem)
        elif (record.undelivered or _needs_reminder(record, spec, now)) and len(reported) < MAX_REPORTED:
            joined = _record(problem, spec, record.message, record.sent_at)
            reported[key(problem)] = updated(joined, undelivered=record.undelivered)
            remaining.append(problem)
    return updated(delivery, reported=tuple(reported.values())), remaining


def _needs_reminder(record: ReportedProblem, spec: AlertSpec, now: float) -> bool:
    return spec.repeat_hours > 0 and now >= record.sent_at + spec.repeat_hours * HOUR


def _is_news_again(record: ReportedProblem, now: float) -> bool:
    """The gap between an incident's messages doubles, up to an hour, so that a flapping problem sends few."""
    return record.recurred and now - record.sent_at >= min(record.sent_at - record.since, HOUR)


def _record(problem: ProblemCondition, spec: AlertSpec, message: int, sent_at: float) -> ReportedProblem:
    return ReportedProblem(
        uid=problem.uid,
        resource=name_of(problem),
        condition=problem.condition,
        group=failure_of(problem, spec),
        since=problem.since,
        sent_at=sent_at,
        message=message,
    )


def pending_updates(
    delivery: Delivery, spec: AlertSpec, due: Sequence[ProblemCondition], crash_loops: Collection[str], now: float
) -> AlertUpdates:
    """`crash_loops` are the groups that have a crash loop, whose outages recur by definition."""
    reported = {key(record): record for record in delivery.reported}
    fresh, lasting, capacity = [], [], MAX_REPORTED - len(reported)
    for problem in due:
        last = reported.get(key(problem))
        if last is None:
            if capacity > 0:
                fresh.append(problem)
                capacity -= 1
        elif last.undelivered or (_is_news_again(last, now) and group_of(problem) not in crash_loops):
            fresh.append(problem)
        elif _needs_reminder(last, spec, now):
            lasting.append(problem)
    cleared_by = now - spec.resolve_after_seconds
    ended = [
        record for record in delivery.reported if record.cleared_at is not None and record.cleared_at <= cleared_by
    ]
    return AlertUpdates(fresh, lasting, ended)


def for_first_cause(updates: AlertUpdates) -> AlertUpdates:
    """Keep only the new problems of the oldest incident that has any. The rest follows in later messages."""
    first = next((problem.root.summary for problem in updates.fresh if problem.root is not None), None)
    if first is None:
        return updates
    return AlertUpdates(
        [problem for problem in updates.fresh if problem.root and problem.root.summary == first], (), ()
    )


def after_message(delivery: Delivery, updates: AlertUpdates, number: int, alert: Alert, now: float) -> Delivery:
    """Return the delivery after a message is queued. An earlier error stays visible until a message is delivered."""
    ended = set(map(key, updates.ended))
    reported = {key(record): record for record in delivery.reported if key(record) not in ended}
    for problem in (*updates.fresh, *updates.lasting):
        first = reported.get(key(problem)) or _record(problem, alert.spec, number, now)
        reported[key(problem)] = updated(first, sent_at=now, cleared_at=None, recurred=False, undelivered=False)
    return updated(
        delivery,
        generation=alert.generation,
        message=number,
        sent_at=now,
        reported=tuple(reported.values()),
        ended=tuple(updates.ended),
    )
