"""The effect that delivers an alert message.

The request contains `to`, which is {mail: ADDRESS} or {url: {secret, key}, format}, the secret's `project`, and the
`subject`, `text` and `items`. For PagerDuty, `events` replaces the last three: each event has an `action` and a `key`,
and trigger events also have `subject`, `text` and `items`.
"""

from __future__ import annotations

from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.alert import Destination
from rmctl.resources.records.effect import Effect
from rmctl.resources.records.effect_kinds import SEND_MESSAGE
from rmctl.resources.seals import map_strings, without_seals

PROVIDER = "messages"


def send(number: int, to: Destination, project: str, message: Document) -> Effect:
    message = map_strings(message, without_seals)
    request = {"to": to.model_dump(mode="json", exclude_defaults=True), "project": project, **message}
    return Effect(SEND_MESSAGE, f"send/{number}", PROVIDER, request, target=to.label)
