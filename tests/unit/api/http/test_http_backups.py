"""Validation of a client's confirmation that it has stored a backup."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.api.http.operations.backups import read_confirmation
from rmctl.api.http.problems import Problem


def test_a_confirmation_has_a_checksum_and_an_escaped_file_name() -> None:
    assert read_confirmation({"sha256": "ab" * 32, "file": "/backups/a\nb"}) == ("ab" * 32, "/backups/a\\nb", False)


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ([], "sha256: expected 64 hexadecimal digits"),
        ({"sha256": "AB" * 32, "file": "f"}, "sha256: expected 64 hexadecimal digits"),
        ({"sha256": "ab" * 32}, "file: expected 1 to 1024 characters"),
        ({"sha256": "ab" * 32, "file": "f" * 1025}, "file: expected 1 to 1024 characters"),
        ({"sha256": "ab" * 32, "file": "f", "keys": "no"}, "keys: expected true or false"),
    ],
)
def test_an_invalid_confirmation_is_rejected(body: Any, message: str) -> None:
    with pytest.raises(Problem) as raised:
        read_confirmation(body)
    assert (raised.value.code, raised.value.message) == (400, message)
