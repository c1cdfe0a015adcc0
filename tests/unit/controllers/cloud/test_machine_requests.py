"""Launch requests: the idempotency token and the messages for rejected launches."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.controllers.cloud.provider_requests import REJECTION_CODES, MachineRequest, client_token, launch_effect

REQUEST = MachineRequest(
    node="m1", pool="local", tier="cloud", region="eu-central-1", instance_type="m5.large", image="ami-1"
)


def token(effect: str = "u:run/1", **fields: Any) -> str:
    return client_token(effect, launch_effect("aws", 1, REQUEST.model_copy(update=fields)).request)


@pytest.mark.parametrize(
    "fields",
    [
        {"effect": "u:run/2"},
        {"region": "eu-west-1"},
        {"zone": "eu-central-1a"},
        {"subnet": "subnet-1"},
        {"instance_type": "m5.xlarge"},
        {"launch_mode": "spot"},
        {"image": "ami-2"},
        {"tags": {"team": "video"}},
        {"user_data": "#!/bin/sh"},
    ],
)
def test_token_depends_on_every_request_field(fields: dict[str, Any]) -> None:
    """A provider rejects a token that was already used for a different request."""
    assert token(**fields) != token() == token()
    assert (len(token()), token().isascii()) == (64, True)


def test_every_rejection_message_suggests_a_fix() -> None:
    assert [code for code, message in REJECTION_CODES.items() if ": " not in message] == []
