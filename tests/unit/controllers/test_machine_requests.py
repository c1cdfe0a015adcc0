"""Orders for machines: the token that makes one of them, and the script that starts its agent."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.controllers.machine_requests import REFUSALS, MachineRequest, client_token, launch_effect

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
def test_the_token_changes_with_everything_that_is_sent(fields: dict[str, Any]) -> None:
    """A provider refuses a token that it knows from another request."""
    assert token(**fields) != token() == token()
    assert (len(token()), token().isascii()) == (64, True)


def test_every_refusal_says_what_to_do() -> None:
    assert [code for code, words in REFUSALS.items() if ": " not in words] == []
