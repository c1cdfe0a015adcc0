"""Which of a commit's check runs count, when one workflow has run for several events."""

from __future__ import annotations

import pytest

from rmctl.controllers.providers.github_checks import current_checks


def states_of(*runs):
    """Each run is its event, its conclusion, and its jobs' conclusions by name."""
    documents, jobs = [], []
    for number, (event, conclusion, results) in enumerate(runs):
        finished = {"id": number, "status": "completed", "created_at": "2027-01-01T00:00:00Z"}
        documents.append(
            finished | {"workflow_id": 1, "event": event, "conclusion": conclusion, "check_suite_id": number}
        )
        suite = {"check_suite": {"id": number}}
        jobs += [finished | suite | {"name": name, "conclusion": result} for name, result in results.items()]
    return sorted(check.state for check in current_checks(jobs, documents) if check.name == "test")


@pytest.mark.parametrize(
    ("conclusion", "state"), [("cancelled", "failed"), ("failure", "failed"), ("action_required", "pending")]
)
def test_a_skip_for_one_event_does_not_stand_in_for_a_run_that_never_got_to_the_job(conclusion, state):
    other = ("pull_request", conclusion, {})
    assert states_of(("push", "success", {"test": "skipped"}), other) == sorted(["passed", state])
    assert states_of(("push", "success", {"test": "success"}), other) == ["passed"]


def test_a_job_fails_if_the_run_that_superseded_its_own_was_cancelled_before_it():
    assert states_of(("push", "success", {"test": "success"}), ("push", "cancelled", {})) == ["failed"]
