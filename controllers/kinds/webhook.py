"""Reconciles a webhook by reporting its URL.

The API server receives the deliveries.
"""

from __future__ import annotations

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.webhook import Webhook
from rmctl.resources.model import updated


class WebhookController:
    kind = "webhook"

    def observe(self, resource: Webhook, reader: FleetReader) -> None:  # noqa: ARG002  nothing to read
        return None

    def decide(self, resource: Webhook, view: None, facts: Facts) -> Decision:  # noqa: ARG002  facts are not needed
        message = f"is accepting deliveries at /webhooks/{resource.project}/{resource.name}"
        ready = condition("Ready", True, "Receiving", message)
        return Decision(updated(resource.status, conditions=(ready,)))
