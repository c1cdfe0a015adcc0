"""Requests to set a secret."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.api.http.operations.secrets import read_value
from rmctl.api.http.problems import Problem


def test_whitespace_in_a_value_is_preserved() -> None:
    assert read_value({"value": " a\nb "}) == " a\nb "


@pytest.mark.parametrize(
    ("body", "code", "message"),
    [
        ("hunter2", 400, 'expected {"value": STRING}'),
        ({"value": 7}, 400, 'expected {"value": STRING}'),
        ({"value": "hunter2", "key": "k"}, 400, 'expected {"value": STRING}'),
        ({"value": ""}, 422, "value: must not be empty"),
        ({"value": "hunter2\0"}, 422, "value: must not contain a null character"),
        ({"value": "hunter2" * 10_000}, 422, "value: is 70000 bytes; the limit is 65536"),
    ],
)
def test_an_invalid_value_is_rejected_without_being_echoed(body: Any, code: int, message: str) -> None:
    with pytest.raises(Problem) as raised:
        read_value(body)
    assert (raised.value.code, raised.value.message) == (code, message)
    assert "hunter2" not in str(raised.value.status())
