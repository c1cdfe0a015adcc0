"""Validation of exec requests."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.api.http.operations.exec import MAX_INPUT_BYTES, read_command
from rmctl.api.http.problems import Problem


def test_a_command_has_an_optional_timeout_and_input() -> None:
    assert read_command({"command": ["ls"]}) == (("ls",), 60.0, b"")
    assert read_command({"command": ["cat", "-"], "timeoutSeconds": 5, "input": "aGk="}) == (("cat", "-"), 5.0, b"hi")


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ([], "expected an object with command, timeoutSeconds, input"),
        ({"command": ["ls"], "shell": True}, "expected an object with command, timeoutSeconds, input"),
        ({"command": "ls"}, "command: expected a non-empty list of strings"),
        ({"command": []}, "command: expected a non-empty list of strings"),
        ({"command": [""]}, "command: must start with a program name and contain no null characters"),
        ({"command": ["ls", "a\0b"]}, "command: must start with a program name and contain no null characters"),
        ({"command": ["x"] * 257}, "command: must be at most 256 strings and 65536 bytes"),
        (
            {"command": ["ls"], "timeoutSeconds": 601},
            "timeoutSeconds: expected a number greater than 0 and at most 600",
        ),
        ({"command": ["ls"], "input": "?"}, "input: expected base64"),
        ({"command": ["ls"], "input": "ü"}, "input: expected base64"),
        ({"command": ["cat"], "input": "AAAA" * (MAX_INPUT_BYTES // 3 + 1)}, "input: must be at most 1048576 bytes"),
    ],
)
def test_an_invalid_command_is_rejected(body: Any, message: str) -> None:
    with pytest.raises(Problem) as raised:
        read_command(body)
    assert (raised.value.code, raised.value.message) == (400, message)
