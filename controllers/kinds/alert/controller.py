"""Reports each problem once it has lasted, and its end: one message for all that is new since the last one."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar

from rmctl.controllers.kinds.alert.messages import message_of, name_of
from rmctl.controllers.message_requests import send
from rmctl.controllers.messages import counted
from rmctl.controllers.runtime.controller import Reader
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.resources.canonical_json import Document
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.instants import rfc3339, whole_milliseconds
from rmctl.resources.kinds.alert import Alert, AlertStatus, Delivery, ReportedProblem, WatchedProblem
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.event import Event
from rmctl.resources.records.problem import Problem
from rmctl.resources.selectors import parse

LOOK_SECONDS = 10.0
APART_SECONDS = 60.0
"""Between two messages to one destination."""
HOUR = 3600.0
MOST_REPORTED = 1000
"""So many problems are remembered for a destination; the others are reported once these are over."""
MOST_LISTED = 20


@dataclass(frozen=True)
class AlertView:
    """The problems in the scope of an alert, and its messages by their keys."""

    problems: Sequence[Problem]
    effects: Mapping[str, EffectRecord]


class AlertController:
    kind: ClassVar[str] = "alert"
    places: ClassVar[bool] = False

    def observe(self, resource: Alert, reader: Reader) -> AlertView:
        spec = resource.spec
        selector = parse(spec.selector)
        found = reader.problems(None if spec.scope == "all" else resource.project)
        return AlertView(
            [one for one in found if selector.matches(one.labels) and one.uid != resource.uid],
            {record.key: record for record in reader.effects(resource.uid)},
        )

    def decide(self, resource: Alert, view: AlertView, facts: Facts) -> Decision:
        if resource.deleting:
            return Decision(cancel=_unwanted(view, ()))
        now = whole_milliseconds(facts.now)
        watched = [(at, one) for one in view.problems if (at := _due_at(one, resource.spec.after)) is not None]
        due = [one for at, one in watched if now >= at][:MOST_REPORTED]
        known = {one.to: one for one in resource.status.deliveries}
        deliveries, effects, number = [], [], resource.status.messages
        for label, destination in {one.label: one for one in resource.spec.to}.items():
            delivery = _with_outcome(known.get(label) or Delivery(to=label), view)
            message = _next_message(resource, delivery, view, due, now)
            if message is not None:
                number += 1
                effects.append(send(number, destination, resource.project, message))
                delivery = _after_message(resource, delivery, view, due, number, now)
            deliveries.append(delivery)
        status = AlertStatus(
            open=len(due),
            problems=tuple(
                WatchedProblem(resource=name_of(one), reason=one.reason, due_at=whole_milliseconds(at))
                for at, one in sorted(watched, key=lambda pair: pair[0])[:MOST_LISTED]
            ),
            messages=number,
            last_sent_at=now if effects else resource.status.last_sent_at,
            deliveries=tuple(deliveries),
        )
        ready = _ready(status)
        return Decision(
            status.model_copy(update={"conditions": (ready,)}),
            effects=tuple(effects),
            cancel=_unwanted(view, deliveries),
            events=_events(resource, status, ready),
            requeue_after=LOOK_SECONDS,
        )


def _due_at(problem: Problem, after: Mapping[str, float]) -> float | None:
    """When the problem has lasted long enough; None if the alert does not report it."""
    seconds = after.get(problem.reason, after.get(problem.condition))
    return None if seconds is None else problem.since + seconds


def _unwanted(view: AlertView, deliveries: Sequence[Delivery]) -> tuple[str, ...]:
    """The keys of open messages to other destinations than these."""
    wanted = {f"send/{one.message}" for one in deliveries}
    return tuple(key for key, one in view.effects.items() if not (one.final or one.cancelled or key in wanted))


def _ended(reported: Sequence[ReportedProblem], view: AlertView) -> tuple[ReportedProblem, ...]:
    there = {(one.uid, one.condition) for one in view.problems}
    return tuple(one for one in reported if _key(one) not in there)


def _with_outcome(delivery: Delivery, view: AlertView) -> Delivery:
    """With the outcome of its last message. If that was given up, open problems and ends are reported again."""
    record = view.effects.get(f"send/{delivery.message}")
    if record is None:
        return delivery
    if record.state == "rejected":
        untold = _ended((*delivery.ended, *delivery.reported), view)[:MOST_REPORTED]
        return delivery.model_copy(update={"reported": untold, "ended": (), "problem": record.error or "refused"})
    if record.state == "applied":
        return delivery.model_copy(update={"ended": (), "problem": ""})
    return delivery.model_copy(update={"problem": record.error or ""})


def _next_message(
    alert: Alert, delivery: Delivery, view: AlertView, due: Sequence[Problem], now: float
) -> Document | None:
    """The message for a destination, unless there is nothing new or the last one was just sent or is on its way."""
    record = view.effects.get(f"send/{delivery.message}")
    if record is not None and not record.final:
        return None
    test = delivery.generation != alert.generation
    if delivery.sent_at is not None and now < delivery.sent_at + APART_SECONDS and not test:
        return None
    reported = {_key(one): one for one in delivery.reported}
    repeat = alert.spec.repeat_hours * HOUR
    fresh = [one for one in due if (one.uid, one.condition) not in reported]
    before = [(one, reported[one.uid, one.condition]) for one in due if (one.uid, one.condition) in reported]
    lasting = [one for one, last in before if repeat and now >= last.sent_at + repeat]
    ended = _ended(delivery.reported, view)
    if not (fresh or lasting or ended or test):
        return None
    return message_of(alert.name, fresh, lasting, ended, now)


def _key(one: ReportedProblem) -> tuple[str, str]:
    return one.uid, one.condition


def _after_message(
    alert: Alert, delivery: Delivery, view: AlertView, due: Sequence[Problem], number: int, now: float
) -> Delivery:
    """What the destination knows once it has the message. A problem that comes and goes stays reported."""
    repeat = alert.spec.repeat_hours * HOUR
    before = {_key(one): one for one in delivery.reported}
    lasted = {(one.uid, one.condition) for one in due}
    reported = []
    for one in view.problems:
        last = before.get((one.uid, one.condition))
        if last is None and (one.uid, one.condition) not in lasted:
            continue
        again = last is None or (repeat and now >= last.sent_at + repeat)
        reported.append(
            ReportedProblem(
                uid=one.uid,
                resource=name_of(one),
                condition=one.condition,
                since=one.since if last is None else last.since,
                sent_at=now if last is None or again else last.sent_at,
            )
        )
    return Delivery(
        to=delivery.to,
        generation=alert.generation,
        message=number,
        sent_at=now,
        reported=tuple(reported),
        ended=_ended(delivery.reported, view),
    )


def _ready(status: AlertStatus) -> Condition:
    failed = next((one for one in status.deliveries if one.problem), None)
    if failed is not None:
        return condition("Ready", False, "Undeliverable", f"cannot reach {failed.to}: {failed.problem}")
    last = "" if status.last_sent_at is None else f"; last message at {rfc3339(float(int(status.last_sent_at)))}"
    names = ", ".join(one.to for one in status.deliveries)
    return condition("Ready", True, "Watching", f"{counted(status.open, 'open problem')}{last}, to {names}")


def _events(alert: Alert, status: AlertStatus, ready: Condition) -> tuple[Event, ...]:
    if ready.status != "True" and not any(one.problem for one in alert.status.deliveries):
        return (Event("AlertFailed", ready.message, "Warning"),)
    if status.messages > alert.status.messages:
        return (Event("AlertSent", f"reports {counted(status.open, 'open problem')}"),)
    return ()
