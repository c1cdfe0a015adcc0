"""Incidents for a paging service: problems that were first reported together share one, until the last has ended."""

from __future__ import annotations

from rmctl.controllers.kinds.alert.messages import message_of
from rmctl.controllers.kinds.alert.news import News, key
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.alert import Alert, Delivery

MAX_UPDATES = 10
"""Existing incidents per message. Each takes a call, and all calls of a message share one deadline."""


def limit_to_incidents(delivery: Delivery, news: News) -> tuple[Delivery, News]:
    """Forget the ended problems of incidents that stay open, and postpone updates beyond MAX_UPDATES."""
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


def incident_events(alert: Alert, delivery: Delivery, news: News) -> list[Document]:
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
