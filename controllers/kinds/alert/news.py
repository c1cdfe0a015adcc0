"""Tracks which problems a destination has been told about, and works out what its next message must say."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rmctl.controllers.kinds.alert.messages import name_of
from rmctl.resources.instants import whole_milliseconds
from rmctl.resources.kinds.alert import AlertSpec, Delivery, ReportedProblem
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.problem import Problem

HOUR = 3600.0
MAX_REPORTED = 1000
"""Per destination. Further problems are reported once these are resolved."""


class News(NamedTuple):
    """`lasting` problems were reported before, and are due for a reminder."""

    fresh: Sequence[Problem]
    lasting: Sequence[Problem]
    ended: Sequence[ReportedProblem]


def key(problem: Problem | ReportedProblem) -> tuple[str, str]:
    return problem.uid, problem.condition


def covered_by(problem: Problem) -> tuple[tuple[str | None, str], ...]:
    """The keys of the problems that make this one redundant."""
    match problem.condition:
        case "CrashLooping":
            return (problem.uid, "Ready"), (problem.owner, "Available"), (problem.owner, "CrashLooping")
        case "Unschedulable":
            return ((problem.uid, "RunOverdue"),)
        case "RunOverdue":
            return ((problem.uid, "Stalled"),)
        case _:
            return ()


def with_outcome(delivery: Delivery, record: EffectRecord | None) -> Delivery:
    """Apply the outcome of the last message. If it was given up, the next message repeats everything."""
    if record is None:
        return delivery
    if record.state == "rejected":
        untold = tuple(one.model_copy(update={"undelivered": True}) for one in (*delivery.ended, *delivery.reported))
        return delivery.model_copy(update={"reported": untold, "ended": (), "problem": record.error or "refused"})
    if record.state == "applied":
        delivered_at = whole_milliseconds(record.completed_at or record.created_at)
        return delivery.model_copy(update={"ended": (), "problem": "", "delivered_at": delivered_at})
    return delivery.model_copy(update={"problem": record.error or delivery.problem})


def with_clearing(delivery: Delivery, problems: Sequence[Problem], now: float) -> Delivery:
    """Start the resolve delay of each reported problem that has cleared, and reset it for each that is back."""
    current = set(map(key, problems))
    reported = tuple(
        one.model_copy(update={"cleared_at": None if key(one) in current else one.cleared_at or now})
        for one in delivery.reported
    )
    return delivery.model_copy(update={"reported": reported})


def news_for(delivery: Delivery, spec: AlertSpec, due: Sequence[Problem], now: float) -> News:
    reported = {key(one): one for one in delivery.reported}
    told = {key(one) for one in delivery.reported if not one.undelivered}
    repeat_seconds = spec.repeat_hours * HOUR
    fresh, lasting, capacity = [], [], MAX_REPORTED - len(reported)
    for problem in due:
        last = reported.get(key(problem))
        if last is None:
            if capacity > 0 and told.isdisjoint(covered_by(problem)):  # the covering problem may be flapping
                fresh.append(problem)
                capacity -= 1
        elif last.undelivered:
            fresh.append(problem)
        elif repeat_seconds and now >= last.sent_at + repeat_seconds:
            lasting.append(problem)
    cleared_by = now - spec.resolve_after_seconds
    ended = [one for one in delivery.reported if one.cleared_at is not None and one.cleared_at <= cleared_by]
    return News(fresh, lasting, ended)


def after_message(delivery: Delivery, news: News, number: int, generation: int, now: float) -> Delivery:
    """The delivery once a message is queued. An earlier failure stays visible until a message gets through."""
    ended = set(map(key, news.ended))
    reported = {key(one): one for one in delivery.reported if key(one) not in ended}
    for problem in (*news.fresh, *news.lasting):
        first = reported.get(key(problem))
        reported[key(problem)] = ReportedProblem(
            uid=problem.uid,
            resource=name_of(problem),
            condition=problem.condition,
            since=problem.since if first is None else first.since,
            sent_at=now,
            message=number if first is None else first.message,
        )
    return delivery.model_copy(
        update={
            "generation": generation,
            "message": number,
            "sent_at": now,
            "reported": tuple(reported.values()),
            "ended": tuple(news.ended),
        }
    )
