"""The effect that delivers a message of an alert.

Its request holds `to`, which is {mail: ADDRESS} or {url: {secret, key}, format}, the `project` of that secret, and
`subject`, `text` and `items`. For PagerDuty it holds `events` instead: each has an `action` and a `key`, and a trigger
also has those three fields.
"""

from __future__ import annotations

from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.alert import Destination
from rmctl.resources.records.effect import Effect

SEND = "SendMessage"
PROVIDER = "messages"


def send(number: int, to: Destination, project: str, message: Document) -> Effect:
    request = {"to": to.model_dump(mode="json", exclude_defaults=True), "project": project, **message}
    return Effect(SEND, f"send/{number}", PROVIDER, request, target=to.label)
