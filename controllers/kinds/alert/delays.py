"""Decides which problems an alert reports, and when each is due."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from math import inf
from typing import NamedTuple

from rmctl.controllers.kinds.alert.groups import OUTAGE, failing_jobs, group_of
from rmctl.controllers.kinds.alert.updates import MAX_REPORTED, covered_by, key
from rmctl.resources.instants import whole_milliseconds
from rmctl.resources.kinds.alert import DEFAULT_DELAYS, NEEDS_OPERATOR_SECONDS, UNREADY_SECONDS, AlertSpec
from rmctl.resources.kinds.pool import DEFAULT_LOST_SECONDS
from rmctl.resources.names import Ref
from rmctl.resources.reasons import meaning_of
from rmctl.resources.records.problem import ProblemCondition
from rmctl.resources.status.health import CHANGE_GRACE_SECONDS

POLL_SECONDS = 10.0
MAX_CLOCK_SKEW_SECONDS = 60.0

Timers = Mapping[str, float | None]
"""See `AlertStatus.timers`."""


class Watched(NamedTuple):
    due_at: float
    problem: ProblemCondition
    is_general: bool = False
    """No rule names it. It is reported only because its resource is not ready."""

    @property
    def timer(self) -> str:
        return "/".join(key(self.problem))


def is_routine(problem: ProblemCondition, spec: AlertSpec) -> bool:
    """Return True for a state that the alert ignores however long it lasts, because `after` does not name it."""
    is_waiting = problem.condition == "Ready" and problem.nature in ("waiting", "ended")
    is_opt_in = meaning_of(problem.ref.kind, problem.reason).is_opt_in
    return (is_waiting or is_opt_in) and problem.reason not in (spec.after or ())


def watch(
    problems: Sequence[ProblemCondition], spec: AlertSpec, timers: Timers, now: float
) -> tuple[list[Watched], Timers]:
    """Return the problems to report if they persist, and the timers to store.

    A problem is omitted while another one speaks for the same failure.
    """
    keys = set(map(key, problems))
    candidates, started = [], {}
    for problem in problems:
        if is_routine(problem, spec):
            continue
        seconds = _find_named_delay(problem, spec, keys)
        is_general = seconds is None
        if seconds is None and (seconds := _find_general_delay(problem, spec)) is None:
            continue
        timer, since = "/".join(key(problem)), problem.since
        if timer in timers:
            started[timer] = min(timers[timer] or now, now)
            since = started[timer] if is_general else max(started[timer], since)
        elif is_general:
            # Ready was False already while a job was queued, so its time does not say when the problem began.
            grace = min(CHANGE_GRACE_SECONDS, seconds) if problem.nature == "changing" else 0.0
            if 0 <= now - since < grace:
                continue
            since = started[timer] = whole_milliseconds(now - grace)
        # The age of a problem that began before the clock was set back is unknown, so it is due immediately.
        due_at = 0.0 if since > now + MAX_CLOCK_SKEW_SECONDS else since + seconds
        candidates.append(Watched(due_at, problem, is_general))

    if spec.after is None:
        candidates = _await_silent_nodes(candidates)
    imminent = {key(each.problem) for each in candidates if not each.is_general and each.due_at <= now + POLL_SECONDS}
    candidates = [each for each in candidates if imminent.isdisjoint(covered_by(each.problem))]
    first_starts = _find_first_starts(candidates, problems) if spec.after is None else {}
    candidates = [each for each in candidates if each.timer not in first_starts]
    explained = first_starts | _find_explained(candidates, now)
    watched = [each for each in candidates if each.timer not in explained]
    running = {each.timer: started[each.timer] for each in watched if each.timer in started}
    return watched, dict([*running.items(), *explained.items()][:MAX_REPORTED])


def _find_named_delay(problem: ProblemCondition, spec: AlertSpec, keys: Collection[object]) -> float | None:
    """A reason that alerts under another name leaves that to a condition of that name, which knows when it began."""
    if spec.after is None and problem.is_planned and problem.ref.kind == "node":
        return None
    rules = [problem.reason] if problem.condition == "Ready" else [problem.reason, problem.condition]
    alias = meaning_of(problem.ref.kind, problem.reason).alerts_as
    if alias and (problem.uid, alias) not in keys:
        rules.append(alias)
    after = DEFAULT_DELAYS if spec.after is None else spec.after
    return next((after[rule] for rule in rules if rule in after), None)


def _find_general_delay(problem: ProblemCondition, spec: AlertSpec) -> float | None:
    if problem.condition != "Ready":
        return None
    if spec.after is not None:
        return spec.after.get("Ready")
    meaning = meaning_of(problem.ref.kind, problem.reason)
    if meaning.alerts_as:  # a condition of that name has its own delay
        return None
    is_urgent = problem.nature == "needsOperator" and not (problem.is_planned or meaning.is_frozen)  # a pause is meant
    return NEEDS_OPERATOR_SECONDS if is_urgent else UNREADY_SECONDS


def _await_silent_nodes(candidates: Sequence[Watched]) -> list[Watched]:
    """Delay what a silent node takes down until the node counts as lost, so that one message reports both."""
    not_before = {}
    for due_at, problem, is_general in candidates:
        if (problem.ref.kind, problem.reason) == ("node", "Silent"):
            not_before[problem.ref] = problem.since + DEFAULT_LOST_SECONDS
        elif (problem.ref.kind, problem.reason) == ("node", "Lost") and not is_general:
            not_before[problem.ref] = due_at
    return [
        each._replace(due_at=max(each.due_at, not_before[each.problem.root.ref]))
        if each.problem.root is not None and each.problem.root.ref in not_before
        else each
        for each in candidates
    ]


def _find_first_starts(candidates: Sequence[Watched], problems: Sequence[ProblemCondition]) -> dict[str, None]:
    """A bundle that has yet to come up has no outage. If that takes too long, its jobs are reported."""
    starting = {group for group, jobs in failing_jobs(problems).items() if all(job.is_planned for job in jobs)}
    return {
        each.timer: None for each in candidates if each.problem.condition == OUTAGE and each.problem.uid in starting
    }


def _find_explained(candidates: Sequence[Watched], now: float) -> dict[str, None]:
    """Return the timers of the problems that would only repeat an earlier message about their failure.

    Such timers stop, so that an effect has its whole delay to clear once its cause has.
    """
    first: dict[str | Ref, Watched] = {}
    cause_due_at: dict[Ref, float] = {}
    for each in sorted(candidates, key=_rank):
        if each.due_at > now + POLL_SECONDS:
            break
        for failure in _failures(each.problem):
            first.setdefault(failure, each)
        if _is_root(each.problem):
            cause_due_at.setdefault(each.problem.ref, each.due_at)

    def is_explained(each: Watched) -> bool:
        problem = each.problem
        if each.is_general:
            return any(first.get(failure, each) is not each for failure in _failures(problem))
        if problem.root is None or _is_root(problem) or problem.condition == OUTAGE:
            return False
        reported_at = cause_due_at.get(problem.root.ref, inf) + POLL_SECONDS
        asks_for_more = problem.condition == "Stalled" and problem.since > reported_at
        return each.due_at > reported_at and not asks_for_more

    return {each.timer: None for each in candidates if is_explained(each)}


def _rank(each: Watched) -> tuple[float, bool, bool, bool]:
    """Of the problems that are due together, a bundle speaks for its jobs, and otherwise a cause for its effects."""
    return each.due_at, each.is_general, each.problem.ref.kind == "job", not _is_root(each.problem)


def _failures(problem: ProblemCondition) -> tuple[str | Ref, ...]:
    return (group_of(problem),) if problem.root is None else (group_of(problem), problem.root.ref)


def _is_root(problem: ProblemCondition) -> bool:
    return problem.root is not None and problem.root.ref == problem.ref
