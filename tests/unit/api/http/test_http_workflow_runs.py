"""Requests to control a workflow run."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.api.http.operations.workflow_runs import check_request
from rmctl.api.http.problems import Problem


def test_a_valid_request_is_accepted() -> None:
    check_request({"run": "abc", "do": "resume", "value": 1, "reason": "seen"})


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ([], "expected an object, got a list"),
        (
            {"run": "abc", "do": "cancel", "force": 1},
            "unknown field force; valid fields: run, do, value, absent, reason",
        ),
        ({"run": "abc", "do": "stop"}, 'do: expected one of resume, cancel, fork, got "stop"'),
        ({"run": 7, "do": "cancel"}, "run: expected a run ID, got 7"),
        ({"run": "abc", "do": "resume", "absent": "yes"}, "absent: expected true or false"),
    ],
)
def test_an_invalid_request_is_rejected(body: Any, message: str) -> None:
    with pytest.raises(Problem) as raised:
        check_request(body)
    assert (raised.value.code, raised.value.message) == (400, message)
