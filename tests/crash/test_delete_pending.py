"""Kills of a server while it deletes a job whose start is pending."""

from __future__ import annotations

import pytest

from tests.crash.running import run_crash_tests


@pytest.mark.slow
def test_a_job_deleted_while_its_start_is_pending_leaves_nothing_behind_wherever_the_server_is_killed() -> None:
    """Every fourth state; `./dev crash` tries all of them."""
    ran = run_crash_tests("4", "1", "--story", "delete-pending")
    assert ran.returncode == 0, ran.stdout + ran.stderr
