"""Arguments of the Python client that are rejected before any request is made."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.client import Client

CLIENT = Client(server="unix:///nonexistent/rmctl.sock")


@pytest.mark.parametrize(
    ("command", "options", "message"),
    [
        (["echo", 1], {}, "command[1] must be a string, got 1"),
        (["echo"], {"env": {"A": 1}}, "env['A'] must be a string, got 1"),
        (["echo"], {"env": ["A=1"]}, "env must be a mapping, got ['A=1']"),
        (["echo"], {"after": [1]}, "after[0] must be a Job or a string, got 1"),
    ],
)
def test_a_value_of_the_wrong_type_is_named(command: Any, options: Any, message: str) -> None:
    with pytest.raises(TypeError) as error:
        CLIENT.submit(command, **options)
    assert str(error.value) == message


@pytest.mark.parametrize(
    ("params", "message"),
    [
        ([1, 2], "params[0] must be a mapping, got 1"),
        ([{"a": 1}, {"a": None}], "params[1]['a'] must be a string, a number or a boolean, got None"),
    ],
)
def test_a_parameter_of_the_wrong_type_is_named(params: Any, message: str) -> None:
    with pytest.raises(TypeError) as error:
        CLIENT.map(["true"], params)
    assert str(error.value) == message
