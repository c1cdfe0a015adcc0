"""Requests to resolve an effect."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.api.http.operations.effects import Resolution, read_resolution
from rmctl.api.http.problems import Problem


def test_a_resolution_adopts_a_result_or_marks_it_absent() -> None:
    assert read_resolution({"id": "u:start/1", "adopt": "42", "reason": "seen"}) == Resolution(
        "u", "start/1", "42", "seen"
    )
    assert read_resolution({"id": "u:k", "absent": True, "reason": "r"}) == Resolution("u", "k", None, "r")


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ([], "expected an object, got a list"),
        ({"id": "x", "absent": True, "reason": "r"}, "id: expected UID:KEY, as shown by `rmctl get effects -o json`"),
        ({"id": "u:k", "reason": "r"}, "expected either adopt: REF or absent: true"),
        ({"id": "u:k", "absent": True, "adopt": "x", "reason": "r"}, "expected either adopt: REF or absent: true"),
        ({"id": "u:k", "absent": "yes", "reason": "r"}, "expected either adopt: REF or absent: true"),
        ({"id": "u:k", "adopt": "a\nb", "reason": "r"}, "adopt: expected 1 to 1024 printable characters"),
        ({"id": "u:k", "absent": True}, "reason: required"),
        ({"id": "u:k", "absent": True, "reason": "r" * 1025}, "reason: must be at most 1024 characters"),
        (
            {"id": "u:k", "absent": True, "reason": "r", "more": 1},
            "unknown field more; valid fields: id, adopt, absent, reason",
        ),
    ],
)
def test_an_invalid_resolution_is_rejected(body: Any, message: str) -> None:
    with pytest.raises(Problem) as raised:
        read_resolution(body)
    assert (raised.value.code, raised.value.message) == (400, message)
