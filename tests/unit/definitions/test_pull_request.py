"""The `pull-request` kind against an in-memory forge, one reconcile at a time."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from rmctl.controllers.providers.github import Checks
from rmctl.resources.records.effect import Rejected, Unknown
from rmctl.testing import Invalid, Trial
from tests.fixtures.pull_requests import in_memory_forge, pull_request_trial  # noqa: F401
from tests.support.fake_forge import KEY, NEW, OLD, SPEC, InMemoryForge


def ready(trial: Trial) -> str:
    stored = trial.get(KEY)
    assert stored is not None
    return stored.condition("Ready")


@pytest.mark.req("CA1", "T54")
def test_repeated_reconciles_start_one_repair_and_merge_the_expected_head_once(
    trial: Trial, forge: InMemoryForge
) -> None:
    forge.check_results = Checks(failed=("test",))
    trial.apply(KEY, SPEC)
    for _ in range(10):
        trial.wake(KEY)
        trial.run()
    (run,) = trial.runs(KEY)
    assert (run.workflow, run.input["headSha"], ready(trial)) == ("repair-pull-request", OLD, "False/Repairing")
    stored = trial.get(KEY)
    assert stored is not None
    assert (stored.status["workflowRun"]["runId"], stored.status["phase"]) == (run.run_id, "repairing")
    forge.check_results = Checks(passed=("test",))
    trial.finish(KEY, run.key, {"rerun": 1})
    for _ in range(10):
        trial.wake(KEY)
        trial.run()
    assert forge.merges == [f"squash {OLD}"]
    assert len(trial.runs(KEY)) == 1
    assert ready(trial) == "True/Merged"
    assert [(effect.kind, effect.state, effect.request["expectedHeadSha"]) for effect in trial.effects(KEY)] == [
        ("github-merge", "applied", OLD)
    ]
    assert trial.run_for(3600) == 0


@pytest.mark.req("CA2")
def test_changed_head_is_not_merged_until_the_spec_expects_it(trial: Trial, forge: InMemoryForge) -> None:
    forge.pull = replace(forge.pull, head_sha=NEW)
    trial.apply(KEY, SPEC)
    trial.run()
    stored = trial.get(KEY)
    assert stored is not None
    assert (stored.condition("Ready"), stored.condition("HeadValid"), stored.condition("Stalled")) == (
        "False/HeadChanged", "False/HeadChanged", "True/HeadChanged",
    )  # fmt: skip
    trial.run_for(3600)
    assert forge.merges == []
    trial.apply(KEY, {**SPEC, "expectedHeadSha": NEW})
    trial.run()
    assert (forge.merges, ready(trial)) == ([f"squash {NEW}"], "True/Merged")
    stored = trial.get(KEY)
    assert stored is not None
    assert stored.condition("Stalled") == ""


@pytest.mark.req("CA2")
def test_forge_rejects_the_merge_if_the_head_changes_after_it_was_read(trial: Trial, forge: InMemoryForge) -> None:
    original = forge.pull

    async def reviews(*_: Any) -> list:
        forge.pull = replace(original, head_sha=NEW)
        return []

    forge.reviews = reviews  # type: ignore[method-assign]
    trial.apply(KEY, SPEC)
    trial.run_for(60)
    assert forge.merges == [f"squash {OLD}"]
    assert not forge.pull.merged
    assert ready(trial) == "False/HeadChanged"


@pytest.mark.req("CA1", "T33")
def test_merge_with_a_lost_response_is_recovered_not_repeated(trial: Trial, forge: InMemoryForge) -> None:
    trial.apply(KEY, SPEC)
    with trial.crash_after(f"merge:1:{OLD}:acme/site:12:0"):
        trial.run()
    trial.run_for(60)
    assert forge.merges == [f"squash {OLD}"]
    assert ready(trial) == "True/Merged"
    assert [(effect.state, effect.external_ref) for effect in trial.effects(KEY)] == [("applied", "c" * 40)]


def test_pending_checks_approvals_and_rate_limits_are_reported_and_polled(trial: Trial, forge: InMemoryForge) -> None:
    forge.check_results = Checks(pending=("test",))
    trial.apply(KEY, {**SPEC, "requireApprovals": 1, "pollSeconds": 10})
    trial.run()
    assert ready(trial) == "False/ChecksPending"
    forge.check_results = Checks(passed=("test",))
    trial.run_for(10)
    assert ready(trial) == "False/ApprovalPending"
    forge.limited = 120.0
    trial.run_for(10)
    assert ready(trial) == "False/RateLimited"
    forge.limited, forge.approval_count = 0.0, 1
    trial.run_for(119)
    assert ready(trial) == "False/RateLimited"
    trial.run_for(1)
    assert ready(trial) == "True/Merged"


def test_a_required_check_that_does_not_exist_is_named(trial: Trial, forge: InMemoryForge) -> None:
    forge.check_results = Checks(pending=("test",))
    trial.apply(KEY, {**SPEC, "requireChecks": ["test", "ci/jenkins"]})
    trial.run()
    stored = trial.get(KEY)
    assert stored is not None
    (message,) = [condition.message for condition in stored.conditions if condition.type == "Ready"]
    assert message == "waiting for test, ci/jenkins; no check named ci/jenkins exists yet"


def test_repair_waits_for_running_checks(trial: Trial, forge: InMemoryForge) -> None:
    """GitHub does not rerun a job while other jobs of the same workflow run are in progress."""
    forge.check_results = Checks(failed=("test",), pending=("build",))
    trial.apply(KEY, SPEC)
    trial.run_for(60)
    stored = trial.get(KEY)
    assert stored is not None
    assert (stored.condition("Ready"), trial.runs(KEY)) == ("False/ChecksPending", ())
    forge.check_results = Checks(failed=("test",), passed=("build",))
    trial.run_for(30)
    assert (ready(trial), len(trial.runs(KEY))) == ("False/Repairing", 1)


@pytest.mark.parametrize("ends_first", [True, False])
@pytest.mark.parametrize(
    ("checks", "spec", "outcome"),
    [
        (Checks(passed=("test",)), {}, "True/Merged"),
        (Checks(pending=("test",)), {}, "False/ChecksPending"),
        (Checks(passed=("test",)), {"review": "review"}, "False/Reviewing"),
    ],
)
def test_a_repair_is_counted_once_when_it_finishes(
    trial: Trial, forge: InMemoryForge, checks: Checks, spec: dict[str, str], outcome: str, ends_first: bool
) -> None:
    forge.check_results = Checks(failed=("test",))
    trial.apply(KEY, {**SPEC, **spec})
    trial.run()
    (run,) = trial.runs(KEY)
    forge.check_results = checks
    if not ends_first:
        trial.run_for(60)
        assert trial.get(KEY).status["repairs"] == 0
    trial.finish(KEY, run.key, {"rerun": 1})
    trial.run_for(120)
    assert (ready(trial), trial.get(KEY).status["repairs"]) == (outcome, 1)


def test_a_repair_that_ends_while_a_reconcile_is_reading_the_forge_is_counted(
    trial: Trial, forge: InMemoryForge
) -> None:
    forge.check_results = Checks(failed=("test",))
    trial.apply(KEY, {**SPEC, "review": "review"})
    trial.run()
    unfinished = list(trial.runs(KEY))

    async def reviews(*_: Any) -> list:
        if unfinished:
            trial.finish(KEY, unfinished.pop().key, {"rerun": 1})
        return []

    forge.reviews = reviews  # type: ignore[method-assign]
    forge.check_results = Checks(passed=("test",))
    trial.run_for(60)
    assert (ready(trial), trial.get(KEY).status["repairs"]) == ("False/Reviewing", 1)


def test_repairs_stop_at_max_repairs(trial: Trial, forge: InMemoryForge) -> None:
    forge.check_results = Checks(failed=("test",))
    trial.apply(KEY, {**SPEC, "maxRepairs": 2})
    for number in (1, 2):
        trial.run_for(60)
        trial.fail(KEY, f"repair:acme/site:12:{OLD}:{number}", "no idea")
    trial.run_for(600)
    assert ready(trial) == "False/RepairsExhausted"
    assert len(trial.runs(KEY)) == 2


@pytest.mark.parametrize(
    ("check_runs", "advice"),
    [([1], ""), ([], "; GitHub cannot rerun commit statuses, so rerun them in your CI system")],
)
def test_exhausted_repairs_explain_why_a_commit_status_was_not_rerun(
    trial: Trial, forge: InMemoryForge, check_runs: list[int], advice: str
) -> None:
    forge.check_results, forge.failed_check_runs = Checks(failed=("test",)), check_runs
    trial.apply(KEY, {**SPEC, "maxRepairs": 0})
    trial.run()
    (message,) = [condition.message for condition in trial.get(KEY).conditions if condition.type == "Ready"]
    assert message == f"checks are still failing after 0 repairs; failed: test{advice}"


@pytest.mark.parametrize("change", [{"pollSeconds": 2}, {"workflow": "other"}, {"credential": "OTHER"}])
def test_spec_change_does_not_start_a_concurrent_repair(
    trial: Trial, forge: InMemoryForge, change: dict[str, Any]
) -> None:
    forge.check_results = Checks(failed=("test",))
    trial.apply(KEY, SPEC)
    trial.run()
    trial.apply(KEY, {**SPEC, **change})
    trial.run_for(60)
    (run,) = trial.runs(KEY)
    trial.fail(KEY, run.key, "no idea")
    trial.run_for(60)
    _, second = trial.runs(KEY)
    assert (second.workflow, second.input["credential"]) == (
        change.get("workflow", "repair-pull-request"), change.get("credential", "GITHUB_TOKEN"),
    )  # fmt: skip
    assert any(event == "ChecksFailed: failed: test" for event in trial.events(KEY))


def test_missing_repair_workflow_is_reported(trial: Trial, forge: InMemoryForge) -> None:
    trial._reconciler._has_workflow = lambda _name, _project: False
    forge.check_results = Checks(failed=("test",))
    trial.apply(KEY, SPEC)
    trial.run()
    assert ready(trial) == "False/NoWorkflow"


@pytest.mark.parametrize(
    ("change", "reason"), [({"closed": True}, "False/Closed"), ({"mergeable": False}, "False/Conflict")]
)
def test_closed_or_conflicting_pull_request_is_not_merged(
    trial: Trial, forge: InMemoryForge, change: dict[str, Any], reason: str
) -> None:
    forge.pull = replace(forge.pull, **change)
    trial.apply(KEY, SPEC)
    trial.run()
    assert ready(trial) == reason
    assert forge.merges == []


@pytest.mark.parametrize(
    "wrong", [{"repository": "x"}, {"number": 0}, {"expectedHeadSha": "abc"}, {"mergeMethod": "x"}]
)
def test_invalid_spec_is_rejected(trial: Trial, wrong: dict[str, Any]) -> None:
    with pytest.raises(Invalid, match=f"spec.{next(iter(wrong))}"):
        trial.apply(KEY, {**SPEC, **wrong})


def test_merge_with_an_unknown_outcome_is_retried_with_backoff(trial: Trial, forge: InMemoryForge) -> None:
    forge.merge_results = [Unknown("502")]
    trial.apply(KEY, {**SPEC, "pollSeconds": 1})
    trial.run_for(120)
    assert len(forge.merges) == 7
    trial.wake(KEY)
    trial.run()
    assert len(forge.merges) == 7, "a trigger must not shorten the backoff"
    assert ready(trial) == "False/EffectUnknown"
    forge.merge_results = []
    trial.run_for(60)
    assert ready(trial) == "True/Merged"


@pytest.mark.parametrize(("closed", "method"), [(False, "squash"), (True, "squash"), (False, "merge")])
def test_nothing_is_merged_after_deletion_is_requested(
    trial: Trial, forge: InMemoryForge, closed: bool, method: str
) -> None:
    """A merge that is known not to have happened does not block the deletion either."""
    forge.merge_results = [Unknown("502")]
    trial.apply(KEY, SPEC)
    trial.run()
    forge.merge_results, attempts = [], len(forge.merges)
    forge.pull = replace(forge.pull, closed=closed)
    trial.apply(KEY, {**SPEC, "mergeMethod": method})
    trial.delete(KEY)
    trial.run_for(120)
    assert trial.get(KEY) is None
    assert (len(forge.merges), forge.pull.merged) == (attempts, False)


def test_pending_merge_from_an_older_spec_is_resolved(trial: Trial, forge: InMemoryForge) -> None:
    forge.merge_results = [Unknown("502")]
    trial.apply(KEY, SPEC)
    trial.run()
    forge.merge_results = []
    trial.apply(KEY, {**SPEC, "mergeMethod": "merge"})
    trial.run_for(60)
    assert [effect.state for effect in trial.effects(KEY)] == ["rejected", "applied"]
    assert forge.merges[-1] == f"merge {OLD}"


@pytest.mark.parametrize(
    "refused", ["409: Head branch was modified", "405: Base branch was modified. Review and try the merge again."]
)
def test_transient_merge_rejection_is_retried(trial: Trial, forge: InMemoryForge, refused: str) -> None:
    forge.merge_results = [Rejected(refused, "MergeRejected")]
    trial.apply(KEY, {**SPEC, "pollSeconds": 10})
    trial.run()
    assert (ready(trial), len(forge.merges)) == ("False/Merging", 1)
    forge.merge_results = []
    trial.run_for(10)
    assert (ready(trial), len(forge.merges)) == ("True/Merged", 2)


@pytest.mark.parametrize("refused", ["405: 2 approvals are required", "403: Resource not accessible", "404: Not Found"])
def test_merge_that_needs_intervention_is_retried_every_five_minutes(
    trial: Trial, forge: InMemoryForge, refused: str
) -> None:
    forge.merge_results = [Rejected(refused, "MergeRejected")]
    trial.apply(KEY, SPEC)
    trial.run_for(299)
    assert (ready(trial), len(forge.merges)) == ("False/MergeRejected", 1)
    trial.run_for(301)
    assert (ready(trial), len(forge.merges)) == ("False/MergeRejected", 3)
    forge.merge_results = []
    trial.wake(KEY)
    trial.run()
    assert (ready(trial), len(forge.merges)) == ("True/Merged", 4)


def test_reopened_pull_request_is_merged(trial: Trial, forge: InMemoryForge) -> None:
    forge.pull = replace(forge.pull, closed=True)
    trial.apply(KEY, SPEC)
    trial.run()
    assert ready(trial) == "False/Closed"
    forge.pull = replace(forge.pull, closed=False)
    trial.run_for(300)
    assert ready(trial) == "True/Merged"
