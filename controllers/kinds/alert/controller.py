"""Reports each problem once it has lasted, and its end once that has lasted: one message for everything new."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.alert.groups import OUTAGE, failing_jobs, group_of
from rmctl.controllers.kinds.alert.messages import message_of, name_of
from rmctl.controllers.kinds.alert.news import (
    MAX_REPORTED,
    News,
    after_message,
    covered_by,
    fold_into_groups,
    key,
    news_for,
    with_clearing,
    with_outcome,
)
from rmctl.controllers.message_requests import send
from rmctl.controllers.messages import counted
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.resources.canonical_json import Document
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.instants import latest, rfc3339, whole_milliseconds
from rmctl.resources.kinds.alert import Alert, AlertStatus, Delivery, Destination, WatchedProblem
from rmctl.resources.records.effect import Effect, EffectRecord
from rmctl.resources.records.event import Event
from rmctl.resources.records.problem import Problem
from rmctl.resources.selectors import parse

POLL_SECONDS = 10.0
MESSAGE_INTERVAL_SECONDS = 60.0
"""The minimum between two messages to one destination."""
MAX_UPDATES = 10
"""Existing incidents per message. Each takes a call, and all calls of a message share one deadline."""
MAX_LISTED = 20


@dataclass(frozen=True)
class AlertView:
    """The problems in the scope of an alert, and its messages by their keys."""

    problems: Sequence[Problem]
    effects: Mapping[str, EffectRecord]

    def last_message(self, delivery: Delivery) -> EffectRecord | None:
        return self.effects.get(f"send/{delivery.message}")

    def is_sending(self, delivery: Delivery) -> bool:
        record = self.last_message(delivery)
        return record is not None and not record.final


class AlertController:
    kind = "alert"

    def observe(self, resource: Alert, reader: FleetReader) -> AlertView:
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
        watched = _watched(view.problems, resource.spec.after, now)
        due = _with_causes([one for at, one in watched if now >= at][:MAX_REPORTED], view.problems)
        current = [problem for _, problem in watched]
        known = {one.to: one for one in resource.status.deliveries}
        deliveries, effects, sending, number = [], [], [], resource.status.messages
        for label, destination in {one.label: one for one in resource.spec.to}.items():
            delivery = known.get(label) or Delivery(to=label)
            delivery = with_clearing(with_outcome(delivery, view.last_message(delivery)), view.problems, current, now)
            effect = None
            if not view.is_sending(delivery):
                delivery, reportable = fold_into_groups(delivery, resource.spec, due, view.problems, now)
                delivery, effect = _next_message(resource, destination, delivery, reportable, number + 1, now)
            if effect is not None:
                number += 1
                effects.append(effect)
            if effect is not None or view.is_sending(delivery):
                sending.append(label)
            deliveries.append(delivery)
        delivered = (resource.status.last_sent_at, *(one.delivered_at for one in deliveries))
        status = AlertStatus(
            open=len(due),
            problems=tuple(
                WatchedProblem(resource=name_of(one), reason=one.reason, due_at=whole_milliseconds(at))
                for at, one in sorted(watched, key=lambda pair: pair[0])[:MAX_LISTED]
            ),
            messages=number,
            last_sent_at=latest(delivered),
            deliveries=tuple(deliveries),
        )
        ready = _ready(status, sending)
        return Decision(
            status.model_copy(update={"conditions": (ready,)}),
            effects=tuple(effects),
            cancel=_unwanted(view, deliveries),
            events=_events(resource, status, ready),
            requeue_after=POLL_SECONDS,
        )


def _watched(problems: Sequence[Problem], after: Mapping[str, float], now: float) -> list[tuple[float, Problem]]:
    """The problems that `after` names, each with the time at which it is due.

    A problem is left out while another one that describes the same failure is due, or will be by the next poll.
    """
    delays = ((after.get(one.reason, after.get(one.condition)), one) for one in problems)
    watched = [(one.since + seconds, one) for seconds, one in delays if seconds is not None]
    imminent = {key(one) for at, one in watched if at <= now + POLL_SECONDS}
    return [(at, one) for at, one in watched if imminent.isdisjoint(covered_by(one))]


def _with_causes(due: Sequence[Problem], problems: Sequence[Problem]) -> list[Problem]:
    """Explain each outage by its first failing job, whose own problems get no further message."""
    causes = {group: f"{jobs[0].ref}: {jobs[0].message}" for group, jobs in failing_jobs(problems).items()}
    return [
        problem._replace(unready=causes.get(group_of(problem), problem.unready))
        if problem.condition == OUTAGE
        else problem
        for problem in due
    ]


def _next_message(
    alert: Alert, destination: Destination, delivery: Delivery, due: Sequence[Problem], number: int, now: float
) -> tuple[Delivery, Effect | None]:
    """No message if there is no news, or if the last one is too recent. A changed alert always sends one."""
    changed = delivery.generation != alert.generation
    if delivery.sent_at is not None and now < delivery.sent_at + MESSAGE_INTERVAL_SECONDS and not changed:
        return delivery, None
    pages = destination.format == "pagerduty"
    news = news_for(delivery, alert.spec, due, now)
    if pages:
        delivery, news = _limit_to_incidents(delivery, news)
    if not (any(news) or changed):
        return delivery, None
    delivery = after_message(delivery, news, number, alert.generation, now)
    message = {"events": _incident_events(alert, delivery, news)} if pages else message_of(alert.name, *news)
    return delivery, send(number, destination, alert.project, message)


def _limit_to_incidents(delivery: Delivery, news: News) -> tuple[Delivery, News]:
    """Forget the ended problems of incidents that stay open, and postpone updates beyond MAX_UPDATES.

    For a paging service, problems that were first reported together share an incident until the last has ended.
    """
    ended = set(map(key, news.ended))
    still_open = {one.message for one in delivery.reported if key(one) not in ended}
    reported = tuple(one for one in delivery.reported if key(one) not in ended or one.message not in still_open)
    incidents = {key(one): one.message for one in reported}
    mentioned = (key(one) for problems in news for one in problems)
    updated = list(dict.fromkeys(incidents[one] for one in mentioned if one in incidents))[:MAX_UPDATES]
    return delivery.model_copy(update={"reported": reported}), News(
        [one for one in news.fresh if key(one) not in incidents or incidents[key(one)] in updated],
        [one for one in news.lasting if incidents[key(one)] in updated],
        [one for one in news.ended if incidents.get(key(one)) in updated],
    )


def _incident_events(alert: Alert, delivery: Delivery, news: News) -> list[Document]:
    """The triggers and resolves of the delivery's latest message.

    A test message resolves an incident that does not exist, so that editing an alert pages nobody.
    """
    incidents = {key(one): one.message for one in delivery.reported}
    problems = (*news.fresh, *news.lasting)
    events = []
    for number in sorted({incidents[key(one)] for one in problems}):
        message = message_of(alert.name, [one for one in problems if incidents[key(one)] == number], (), ())
        events.append({"action": "trigger", "key": _dedup_key(alert, number), **message})
    resolved = sorted({one.message for one in news.ended}) if any(news) else [delivery.message]
    return events + [{"action": "resolve", "key": _dedup_key(alert, number)} for number in resolved]


def _dedup_key(alert: Alert, number: int) -> str:
    return f"rmctl/{alert.uid}/{number}"


def _unwanted(view: AlertView, deliveries: Sequence[Delivery]) -> tuple[str, ...]:
    """The keys of open messages to other destinations than these."""
    wanted = {f"send/{one.message}" for one in deliveries}
    return tuple(key for key, one in view.effects.items() if not (one.final or one.cancelled or key in wanted))


def _ready(status: AlertStatus, sending: Sequence[str]) -> Condition:
    failed = next((one for one in status.deliveries if one.problem), None)
    if failed is not None:
        return condition("Ready", False, "Undeliverable", f"cannot deliver to {failed.to}: {failed.problem}")
    problems = counted(status.open, "open problem")
    if sending:
        return condition("Ready", True, "Watching", f"{problems}; sending to {', '.join(sending)}")
    last = "" if status.last_sent_at is None else f"; last message at {rfc3339(float(int(status.last_sent_at)))}"
    return condition(
        "Ready", True, "Watching", f"{problems}{last}, to {', '.join(one.to for one in status.deliveries)}"
    )


def _events(alert: Alert, status: AlertStatus, ready: Condition) -> tuple[Event, ...]:
    events = []
    if status.last_sent_at != alert.status.last_sent_at:
        events.append(Event("AlertSent", f"reports {counted(status.open, 'open problem')}"))
    if ready.status != "True" and not any(one.problem for one in alert.status.deliveries):
        events.append(Event("AlertFailed", ready.message, "Warning"))
    return tuple(events)
