"""Formatting exception messages for display."""

from __future__ import annotations

import pytest

from rmctl.resources.records.messages import MAX_CHARACTERS, on_one_line, shortened


@pytest.mark.parametrize(
    ("message", "line"),
    [
        ("decide raised\nsecond line", "decide raised second line"),
        ("a \r\n\n   b\n", "a b"),
        ("two  spaces stay", "two  spaces stay"),
    ],
)
def test_a_line_break_becomes_a_space(message: str, line: str) -> None:
    assert on_one_line(message) == line


def test_only_a_long_message_is_truncated() -> None:
    whole = "z" * MAX_CHARACTERS
    assert (shortened(whole), shortened(f"{whole}z")) == (whole, f"{whole}…")
