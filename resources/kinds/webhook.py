"""Webhook: an endpoint for external events, and the resources to reconcile on each delivery."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from rmctl.resources.kinds.job_entry import SecretKey
from rmctl.resources.kinds.triggers import Wakes
from rmctl.resources.model import Frozen, Instant, Int, Text
from rmctl.resources.resource import ManagedResource, Spec, Status


class Header(Frozen):
    """A filter on an HTTP header."""

    name: Annotated[Text, Field(min_length=1, max_length=128)]
    """The name of the header."""
    values: Annotated[tuple[Text, ...], Field(min_length=1, max_length=64)]
    """The accepted values."""


class WebhookSpec(Spec):
    """An HTTP endpoint that reconciles resources whenever another system sends a signed request."""

    secret: SecretKey
    """The secret that the sender uses to sign its requests."""
    signature: Literal["standard", "github"] = "standard"
    """The signature scheme. `standard` uses the headers `webhook-id`, `webhook-timestamp` and `webhook-signature`;
    `github` uses `X-Hub-Signature-256`, which covers only the body."""
    replay_seconds: Annotated[Int, Field(ge=1, le=3600)] = 300
    """The maximum age of a signed delivery, and how long its ID is remembered to detect replays."""
    only: Header | None = None
    """Ignore deliveries unless this header has one of these values."""
    wakes: Annotated[tuple[Wakes, ...], Field(min_length=1, max_length=16)]
    """The resources to reconcile on each delivery."""


class WebhookStatus(Status):
    """Delivery totals, which lag by a few seconds."""

    received: Int = 0
    """The number of accepted deliveries."""
    refused: Int = 0
    """The number of deliveries with an invalid signature or timestamp."""
    unmatched: Int = 0
    """The number of accepted deliveries that lacked the fields needed to identify a resource in `wakes`."""
    last_at: Instant | None = None
    """When the last delivery arrived."""


class Webhook(ManagedResource[WebhookSpec, WebhookStatus]):
    """A webhook resource."""
