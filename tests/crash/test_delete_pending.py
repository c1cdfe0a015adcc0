"""Kills the server while it is deleting a job whose start is pending."""

from __future__ import annotations

import pytest

from tests.crash.running import run_crash_tests


@pytest.mark.slow
def test_deleting_a_job_with_a_pending_start_leaks_nothing_at_any_kill_point() -> None:
    """Tests every fourth state. `./dev suite crash` tests all of them."""
    result = run_crash_tests("4", "1", "--story", "delete-pending")
    assert result.returncode == 0, result.stdout + result.stderr
