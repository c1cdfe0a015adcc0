"""Pull request reviews: one per head, started after the checks pass, and only an explicit approval allows a merge."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from rmctl.controllers.providers.github import Checks
from rmctl.testing import Trial
from tests.fixtures.pull_requests import in_memory_forge, pull_request_trial  # noqa: F401
from tests.support.fake_forge import KEY, NEW, OLD, SPEC, InMemoryForge

REVIEWED = {**SPEC, "review": "read-it"}
REVIEW = f"review:1:{OLD}"


def ready_condition(trial: Trial) -> tuple[str, str]:
    """The Ready condition as ("status/reason", message)."""
    stored = trial.get(KEY)
    assert stored is not None
    return stored.condition("Ready"), next(
        condition.message for condition in stored.conditions if condition.type == "Ready"
    )


def test_repeated_reconciles_start_one_review_which_blocks_the_merge(trial: Trial, forge: InMemoryForge) -> None:
    trial.apply(KEY, REVIEWED)
    for _ in range(10):
        trial.wake(KEY)
        trial.run()
    (run,) = trial.runs(KEY)
    expected_input = {"repository": "acme/site", "number": 12, "headSha": OLD, "credential": "GITHUB_TOKEN"}
    assert (run.workflow, run.key, run.input) == ("read-it", REVIEW, expected_input)
    assert (ready_condition(trial), forge.merges) == (("False/Reviewing", "read-it is pending"), [])
    trial.finish(KEY, REVIEW, {"approved": True})
    trial.run()
    assert (ready_condition(trial)[0], forge.merges, len(trial.runs(KEY))) == ("True/Merged", [f"squash {OLD}"], 1)


@pytest.mark.parametrize(
    ("result", "prefix"),
    [
        ({"approved": False, "words": "it has no tests"}, "read-it rejected it: it has no tests"),
        ({"approved": False}, "read-it rejected it: no reason given"),
        ({"approved": "yes"}, "read-it returned no verdict: expected"),
        ({"approved": 1}, "read-it returned no verdict: expected"),
        (None, "read-it returned no verdict: expected"),
        (["approved"], "read-it returned no verdict: expected"),
        ({"approved": False, "words": "x" * 5000}, "read-it rejected it: xxx"),
    ],
    ids=["no", "silent", "text", "number", "nothing", "list", "long"],
)
def test_anything_but_an_explicit_approval_blocks_the_merge(
    trial: Trial, forge: InMemoryForge, result: Any, prefix: str
) -> None:
    trial.apply(KEY, REVIEWED)
    trial.run()
    trial.finish(KEY, REVIEW, result)
    trial.run_for(3600)
    ready, message = ready_condition(trial)
    assert (ready, message.startswith(prefix), len(message) <= 1000) == ("False/ReviewRejected", True, True)
    assert (forge.merges, len(trial.runs(KEY))) == ([], 1)


def test_failed_review_blocks_the_merge(trial: Trial, forge: InMemoryForge) -> None:
    trial.apply(KEY, REVIEWED)
    trial.run()
    trial.fail(KEY, REVIEW, "out of paper")
    trial.run_for(3600)
    assert ready_condition(trial) == ("False/ReviewRejected", "read-it failed: out of paper")
    assert (forge.merges, len(trial.runs(KEY))) == ([], 1)


def test_new_spec_or_head_is_reviewed_again(trial: Trial, forge: InMemoryForge) -> None:
    trial.apply(KEY, REVIEWED)
    trial.run()
    trial.finish(KEY, REVIEW, {"approved": False})
    trial.run()
    trial.apply(KEY, {**REVIEWED, "review": "read-it-again"})
    trial.run()
    trial.finish(KEY, f"review:2:{OLD}", {"approved": False})
    trial.run()
    forge.pull = replace(forge.pull, head_sha=NEW)
    trial.apply(KEY, {**REVIEWED, "expectedHeadSha": NEW})
    trial.run()
    assert [(run.workflow, run.input["headSha"]) for run in trial.runs(KEY)] == [
        ("read-it", OLD), ("read-it-again", OLD), ("read-it", NEW),
    ]  # fmt: skip
    trial.finish(KEY, f"review:3:{NEW}", {"approved": True})
    trial.run()
    assert (ready_condition(trial)[0], forge.merges) == ("True/Merged", [f"squash {NEW}"])


def test_approval_of_an_older_head_does_not_cover_the_new_head(trial: Trial, forge: InMemoryForge) -> None:
    trial.apply(KEY, REVIEWED)
    trial.run()
    forge.pull = replace(forge.pull, head_sha=NEW)
    trial.finish(KEY, REVIEW, {"approved": True})
    trial.run()
    assert ready_condition(trial)[0] == "False/HeadChanged"
    trial.apply(KEY, {**REVIEWED, "expectedHeadSha": NEW})
    trial.run()
    assert (ready_condition(trial)[0], forge.merges) == ("False/Reviewing", [])


def test_spec_change_does_not_start_a_concurrent_review(trial: Trial) -> None:
    trial.apply(KEY, REVIEWED)
    trial.run()
    trial.apply(KEY, {**REVIEWED, "pollSeconds": 2})
    trial.run_for(60)
    assert [run.key for run in trial.runs(KEY)] == [REVIEW]
    assert ready_condition(trial)[1] == f"waiting for {REVIEW} to finish; review pending"
    trial.finish(KEY, REVIEW, {"approved": True})
    trial.run()
    assert [run.key for run in trial.runs(KEY)] == [REVIEW, f"review:2:{OLD}"]


def test_review_waits_for_checks_but_not_for_approvals(trial: Trial, forge: InMemoryForge) -> None:
    forge.check_results = Checks(pending=("test",))
    trial.apply(KEY, {**REVIEWED, "requireApprovals": 1})
    trial.run()
    assert (ready_condition(trial)[0], trial.runs(KEY)) == ("False/ChecksPending", ())
    forge.check_results = Checks(passed=("test",))
    trial.run_for(30)
    assert ready_condition(trial)[0] == "False/Reviewing"
    trial.finish(KEY, REVIEW, {"approved": True})
    trial.run()
    assert ready_condition(trial)[0] == "False/ApprovalPending"
    forge.approval_count = 1
    trial.run_for(30)
    assert ready_condition(trial)[0] == "True/Merged"


def test_repair_waits_for_a_running_review(trial: Trial, forge: InMemoryForge) -> None:
    """A check can fail while a review is in progress."""
    trial.apply(KEY, REVIEWED)
    trial.run()
    forge.check_results = Checks(failed=("test",))
    trial.run_for(60)
    assert (ready_condition(trial)[0], len(trial.runs(KEY))) == ("False/Repairing", 1)
    trial.finish(KEY, REVIEW, {"approved": True})
    trial.run()
    assert [run.workflow for run in trial.runs(KEY)] == ["read-it", "repair-pull-request"]
    forge.check_results = Checks(passed=("test",))
    trial.finish(KEY, f"repair:acme/site:12:{OLD}:1")
    trial.run_for(60)
    assert (ready_condition(trial)[0], len(trial.runs(KEY))) == ("True/Merged", 2)


def test_missing_review_workflow_is_reported(trial: Trial) -> None:
    trial._reconciler._has_workflow = lambda _name, _project: False
    trial.apply(KEY, REVIEWED)
    trial.run()
    assert ready_condition(trial)[0] == "False/NoWorkflow"
