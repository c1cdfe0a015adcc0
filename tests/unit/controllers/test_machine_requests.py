"""Orders for machines: the token that makes one of them, and the script that starts its agent."""

from __future__ import annotations

import subprocess
from typing import Any

import pytest

from rmctl.controllers.boot_script import boot_script
from rmctl.controllers.machine_requests import REFUSALS, MachineRequest, client_token, launch_effect
from rmctl.resources.kinds.pool import Machine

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


def test_the_boot_script_starts_the_agent_with_the_token() -> None:
    script = boot_script(Machine(), "manager.example:7444", ["--node", "m1", "--zone", "eu-central-1a"])
    assert script.splitlines()[6:9] == [
        "RM_AGENTS=manager.example:7444",
        "RM_JOIN_TOKEN={joinToken}",
        "RMCTL_AGENT_FLAGS=--node m1 --zone eu-central-1a --address $address",
    ]
    assert subprocess.run(["sh", "-n"], input=script, text=True, check=True).returncode == 0


def test_every_refusal_says_what_to_do() -> None:
    assert [code for code, words in REFUSALS.items() if ": " not in words] == []
