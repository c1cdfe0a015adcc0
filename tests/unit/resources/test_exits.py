"""How process exits are described in messages."""

from __future__ import annotations

import pytest

from rmctl.resources.records.exits import signal_name


@pytest.mark.parametrize(
    ("number", "name"), [(9, "SIGKILL"), (15, "SIGTERM"), ("9", "SIGKILL"), (99, "signal 99"), ("odd", "signal odd")]
)
def test_a_signal_is_reported_by_name(number: object, name: str) -> None:
    assert signal_name(number) == name
