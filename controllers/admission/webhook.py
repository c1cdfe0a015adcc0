"""Validates a webhook."""

from __future__ import annotations

from rmctl.controllers.admission.lookups import Lookups
from rmctl.controllers.admission.missing_references import check_secret
from rmctl.resources.kinds.webhook import WebhookSpec
from rmctl.resources.names import Ref
from rmctl.resources.validation import FieldError


def validate_webhook(ref: Ref, spec: WebhookSpec, lookups: Lookups) -> list[FieldError]:
    return check_secret(ref, "spec.secret", spec.secret, lookups)
