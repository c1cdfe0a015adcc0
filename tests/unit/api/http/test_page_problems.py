"""Which resources the overview lists as problems."""

from __future__ import annotations

import pytest

from rmctl.controllers.fleet.status_index import StatusEntry


@pytest.mark.parametrize(
    ("kind", "reason", "stalled", "listed"),
    [
        ("bundle", "RollingOut", False, False),
        ("bundle", "RollingOut", True, True),
        ("job", "Busy", False, False),
        ("job", "WaitingForJob", False, False),
        ("job", "WaitingForJob", True, True),
        ("job", "LastReady", False, True),
    ],
)
def test_a_change_in_progress_is_a_problem_only_if_it_needs_an_operator(kind, reason, stalled, listed):
    fields = dict.fromkeys(StatusEntry._fields, "") | {
        "kind": kind,
        "ready": "False",
        "reason": reason,
        "stalled": stalled,
    }
    assert StatusEntry(**fields | {"since": 100.0}).is_problem(101.0) == listed
