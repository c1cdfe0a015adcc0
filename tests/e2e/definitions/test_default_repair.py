"""The default repair workflow of a hand-written `pull-request`, against the fake GitHub."""

from __future__ import annotations

import pytest

from rmctl.testing import Trial
from tests.fixtures.forges import fake_github  # noqa: F401
from tests.support.fake_forge import FILE, KEY, SPEC
from tests.support.github_server import HEAD

WORKFLOW = FILE.parents[1] / "workflows" / "repair-pull-request.workflow.py"
TOO_OLD_TO_RERUN = {"earlier_checks": {"coverage": "failure"}, "earlier_run": {"workflow_id": 2}}


@pytest.fixture
def trial(serving, monkeypatch):
    monkeypatch.setenv("GITHUB_API_URL", serving.url)
    monkeypatch.setenv("GITHUB_TOKEN", "a-token")
    with Trial(FILE, workflows=[WORKFLOW]) as trial:
        yield trial


def run(trial, check):
    trial.apply(KEY, {**SPEC, "expectedHeadSha": HEAD, "requireChecks": [check], "maxRepairs": 1})
    trial.run_for(120)
    return trial.get(KEY)


def test_an_optional_run_that_cannot_be_rerun_does_not_cost_a_flaky_check_its_rerun(serving, trial):
    vars(serving.pull).update(TOO_OLD_TO_RERUN, checks={"test": "failure"}, mends=("test",))
    pull = run(trial, "test")
    assert (pull.condition("Ready"), serving.pull.reruns) == ("True/Merged", 1)
    assert [milestone["text"] for milestone in pull.status["story"]] == [
        f"test failed on {HEAD:.12}",
        "repair 1 started the workflow repair-pull-request",
        f"merged as {serving.pull.merged:.12}",
    ]


def test_an_attempt_does_not_count_if_every_rerun_is_refused(serving, trial):
    vars(serving.pull).update(TOO_OLD_TO_RERUN, checks={"test": "success"})
    pull = run(trial, "coverage")
    assert (pull.condition("Ready"), pull.status["repairs"]) == ("False/NotAuthorised", 0)
