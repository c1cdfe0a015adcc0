"""Flags for arrays that are rejected before any request is made."""

from __future__ import annotations

import pytest

from tests.support.cli_runs import Rmctl


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("tasks lab --state done", '--state "done": must be one of completed, failed, running, pending'),
        ("tasks lab --failed --state running", "--failed and --state running cannot be combined"),
        ("logs lab --task 1 --failed", "--task and --failed cannot be combined"),
        ("logs -l team=a --task 1", "-l and --task cannot be combined"),
        ("logs lab --failed -f", "-f and --failed cannot be combined"),
        ("restart bundle/lab --failed --all", "--failed and --all cannot be combined"),
    ],
)
def test_conflicting_flags_are_a_usage_error(rmctl: Rmctl, command: str, message: str) -> None:
    result = rmctl(*command.split())
    assert (result.code, message in result.err) == (2, True), result
