"""Arguments of the Python client that are rejected before any request is made."""

from __future__ import annotations

from itertools import repeat
from typing import Any

import pytest

from rmctl.client import Client, Error
from tests.support.fake_api import FakeApi, Response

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


def test_params_are_read_only_until_they_exceed_the_size_of_a_spec() -> None:
    with pytest.raises(Error, match="its first 1,025 items exceed the limit of 1 MiB") as error:
        CLIENT.map(["true"], repeat({"a": "x" * 1015}))
    assert error.value.hint.startswith("split it across several calls")


def test_a_whole_float_is_sent_as_python_prints_it(api: FakeApi) -> None:
    api.on("POST bundles", Response({}, 201))
    Client(server=api.address).map(["true"], [{"a": 1.0, "b": 1, "c": 0.5, "d": 1e20, "e": True}], pool="default")
    (request,) = api.sent("POST", "bundles")
    assert request.body["spec"]["jobs"][0]["tasks"]["list"] == [{"a": "1.0", "b": 1, "c": 0.5, "d": "1e+20", "e": True}]
