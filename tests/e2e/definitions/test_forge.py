"""Pull requests over real HTTP: the client against the demo forge, and the full workflow through a server."""

from __future__ import annotations

import json
import re
import socket
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import anyio
import httpx2
import pytest

from rmctl.controllers.providers.git_worktrees import make, worktree_path
from rmctl.controllers.providers.github import Checks, GitHub, NotAuthorised, RateLimited, connected
from rmctl.resources.records.effect import Absent, Applied, Deferred, Rejected, Unknown
from rmctl.testing import Trial
from tests.fixtures.forges import fake_github  # noqa: F401
from tests.support.cli_runs import CliResult
from tests.support.fake_forge import FILE, KEY
from tests.support.fleet import Fleet
from tests.support.git_site import Site, git
from tests.support.github_server import HEAD, SITE, ForgeServer
from tests.support.mail_server import self_signed

OTHER = "b" * 40


def call_client(serving: ForgeServer, call: Any) -> Any:
    """Run one client call and return its result."""

    async def run() -> Any:
        async with connected("a-token", serving.url) as github:
            return await call(github)

    return anyio.run(run)


def merge(github: GitHub) -> Any:
    return github.merge(SITE, 12, HEAD, "squash")


@pytest.mark.req("T38")
def test_a_merge_pins_the_head_and_detects_a_changed_head(serving: ForgeServer) -> None:
    serving.pull.head = OTHER
    rejected = call_client(serving, merge)
    assert isinstance(rejected, Rejected)
    assert (rejected.code, serving.pull.merged) == ("HeadChanged", "")
    serving.pull.head = HEAD
    assert call_client(serving, merge) == Applied(serving.pull.merged)
    assert call_client(serving, lambda github: github.observe_merge(SITE, 12)) == Applied(serving.pull.merged)
    again = call_client(serving, merge)
    assert isinstance(again, Rejected)
    assert again.code == "MergeRejected"
    assert [request["sha"] for request in serving.pull.merges] == [HEAD] * 3


def test_a_merge_blocked_by_branch_protection_succeeds_once_the_rules_are_met(serving: ForgeServer) -> None:
    serving.pull.protection = 'Required status check "ci/jenkins" is expected.'
    rejected = call_client(serving, lambda github: github.merge(SITE, 12, HEAD, "squash", bypass_protection=True))
    assert rejected == Rejected(f"405: {serving.pull.protection}", "MergeRejected")
    serving.pull.protection = ""
    assert call_client(serving, merge) == Applied(serving.pull.merged)


@contextmanager
def a_trial(serving: ForgeServer, monkeypatch: pytest.MonkeyPatch, **spec: Any) -> Iterator[Trial]:
    """The shipped kind with the real client, after its first reconciles."""
    monkeypatch.setenv("GITHUB_API_URL", serving.url)
    monkeypatch.delenv("GITHUB_TOKEN", raising=False)
    with Trial(FILE, workflows=[FILE.parents[1] / "workflows" / "repair-pull-request.workflow.py"]) as trial:
        trial.apply(KEY, {"repository": SITE, "number": 12, "expectedHeadSha": HEAD, **spec})
        trial.run()
        yield trial


def ready(trial: Trial) -> str:
    stored = trial.get(KEY)
    assert stored is not None
    return stored.condition("Ready")


FORBIDDEN = [
    ({"protection": "At least 2 approving reviews are required."}, "BranchProtected"),
    ({"behind": True}, "BranchProtected"),
    ({"merge_queue": True}, "MergeQueueRequired"),
    ({"protection": "At least 2 approving reviews are required.", "mergeable": None}, "Merging"),
]


@pytest.mark.parametrize(("state", "reason"), FORBIDDEN)
def test_an_administrators_token_does_not_bypass_the_rules(
    serving: ForgeServer, monkeypatch: pytest.MonkeyPatch, state: dict[str, Any], reason: str
) -> None:
    vars(serving.pull).update(state, is_admin=True)
    with a_trial(serving, monkeypatch) as trial:
        assert (ready(trial), serving.pull.merges, trial.effects(KEY)) == (f"False/{reason}", [], ())
    assert isinstance(call_client(serving, merge), Deferred if reason == "Merging" else Rejected)
    assert serving.pull.merges == []


def test_the_spec_can_let_an_administrators_token_bypass_the_rules(
    serving: ForgeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    vars(serving.pull).update(is_admin=True, behind=True, merge_queue=True)
    with a_trial(serving, monkeypatch, bypassProtection=True) as trial:
        assert ready(trial) == "True/Merged"


@pytest.mark.parametrize(
    ("state", "bypass", "advice"),
    [
        ({"behind": True}, False, "; update its branch first, because a new commit needs new approvals"),
        ({"behind": True}, True, ""),
        ({}, False, ""),
    ],
)
def test_a_pull_request_that_needs_a_new_commit_says_so_before_it_is_approved(
    serving: ForgeServer, monkeypatch: pytest.MonkeyPatch, state: dict[str, bool], bypass: bool, advice: str
) -> None:
    vars(serving.pull).update(state)
    with a_trial(serving, monkeypatch, requireApprovals=5, bypassProtection=bypass) as trial:
        stored = trial.get(KEY)
    assert stored is not None
    (message,) = (condition.message for condition in stored.conditions if condition.type == "Ready")
    assert message == f"has {stored.status['approvals']} of 5 approvals{advice}"


def test_a_pull_request_is_ready_once_the_merge_queue_has_merged_it(
    serving: ForgeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    serving.pull.merge_queue = True
    with a_trial(serving, monkeypatch) as trial:
        serving.pull.merged = OTHER
        trial.run_for(300)
        assert (ready(trial), serving.pull.merges) == ("True/Merged", [])


def test_commit_statuses_count_as_checks_if_the_token_can_read_them(serving: ForgeServer) -> None:
    serving.pull.statuses = {"ci/a": "success", "ci/b": "failure", "ci/c": "error", "ci/d": "pending"}
    checks = call_client(serving, lambda github: github.checks(SITE, HEAD))
    assert checks == Checks(passed=("ci/a", "test"), failed=("ci/b", "ci/c"), pending=("ci/d",))
    assert call_client(serving, lambda github: github.checks(SITE, HEAD, ["ci/a"])) == Checks(passed=("ci/a",))
    serving.pull.statuses = None
    checks = call_client(serving, lambda github: github.checks(SITE, HEAD, ["ci/a", "test"]))
    assert checks == Checks(passed=("test",), pending=("ci/a",))


@pytest.mark.req("T35")
@pytest.mark.parametrize(
    ("fault", "type_"), [("500", Unknown), ("502", Unknown), ("401", Rejected), ("404", Rejected), ("429", Deferred)]
)
def test_each_error_status_maps_to_an_effect_outcome(serving: ForgeServer, fault: str, type_: type) -> None:
    serving.forge.faults["merge"] = [fault]
    assert isinstance(call_client(serving, merge), type_)
    assert call_client(serving, lambda github: github.observe_merge(SITE, 12)) == Absent()


def test_a_secondary_rate_limit_defers_by_its_retry_after(serving: ForgeServer) -> None:
    """GitHub's secondary rate limit returns 403 even though the primary limit is not exhausted."""
    serving.forge.faults["merge"] = ["limited"]
    assert call_client(serving, merge) == Deferred("GitHub rate limit exceeded; retrying in 7 s", 7.0)


def test_a_legacy_abuse_limit_is_deferred_and_not_rejected(serving: ForgeServer) -> None:
    serving.forge.faults["merge"] = ["abuse"]
    assert call_client(serving, merge) == Deferred("GitHub rate limit exceeded; retrying in 60 s", 60.0)


def test_an_exhausted_rate_limit_defers_until_it_resets(serving: ForgeServer) -> None:
    serving.forge.faults["merge"], serving.forge.remaining = ["429"], 0
    deferred = call_client(serving, merge)
    assert isinstance(deferred, Deferred)
    assert 3000 < deferred.retry_after <= 3600


def test_a_renamed_repository_is_followed(serving: ForgeServer) -> None:
    serving.forge.renamed["old/name"] = SITE
    assert call_client(serving, lambda github: github.pull_request("old/name", 12)).head_sha == HEAD
    assert call_client(serving, lambda github: github.approvals("old/name", 12, HEAD)) == 1
    assert call_client(serving, lambda github: github.merge("old/name", 12, HEAD, "squash")) == Applied(
        serving.pull.merged
    )


def test_a_lost_response_is_unknown_until_the_merge_is_observed(serving: ForgeServer) -> None:
    serving.forge.faults["merge"] = ["lost"]
    assert isinstance(call_client(serving, merge), Unknown)
    assert call_client(serving, lambda github: github.observe_merge(SITE, 12)) == Applied(serving.pull.merged)


def test_a_refused_connection_defers_the_merge(serving: ForgeServer) -> None:
    serving.end()
    assert isinstance(call_client(serving, merge), Deferred)


def test_a_private_ca_is_trusted_by_the_client_and_by_git(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    certificate, site = self_signed(tmp_path), Site(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    serving = ForgeServer(certificate)
    try:
        git(site.clone, "remote", "set-url", "origin", f"{serving.url}/origin.git")
        fetched = make(str(site.clone), worktree_path(str(site.clone), "one"), HEAD, ref="refs/pull/12/head")
        assert isinstance(fetched, Rejected)
        assert "not found" in fetched.error  # the handshake succeeded, but the fake serves no repositories
        assert call_client(serving, lambda github: github.pull_request(SITE, 12)).head_sha == HEAD
    finally:
        serving.end()


def test_requests_go_through_the_environments_proxy(serving: ForgeServer, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as proxy:  # bound but not listening, so it refuses connections
        proxy.bind(("127.0.0.1", 0))
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{proxy.getsockname()[1]}")
        monkeypatch.setenv("no_proxy", "")
        assert (type(call_client(serving, merge)), serving.forge.calls) == (Deferred, [])
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        assert isinstance(call_client(serving, merge), Applied)


@pytest.mark.parametrize(
    ("name", "value", "error"),
    [
        ("SSL_CERT_FILE", "/missing.pem", 'SSL_CERT_FILE: cannot load "/missing.pem"'),
        ("https_proxy", "ftp://ada:secret@127.0.0.1", r"ALL_PROXY is invalid: expected http\[s\]://HOST:PORT$"),
    ],
)
def test_an_invalid_proxy_or_ca_setting_is_named(
    serving: ForgeServer, monkeypatch: pytest.MonkeyPatch, name: str, value: str, error: str
) -> None:
    monkeypatch.setenv(name, value)
    with pytest.raises(ValueError, match=error):
        call_client(serving, merge)


def test_an_unchanged_response_does_not_count_against_the_rate_limit(serving: ForgeServer) -> None:
    def fetch(github: GitHub) -> Any:
        return github.pull_request(SITE, 12)

    first = call_client(serving, fetch)
    remaining = serving.forge.remaining
    assert call_client(serving, fetch) == first
    assert (serving.forge.remaining, serving.forge.calls[-1][:3]) == (remaining, "304")
    serving.forge.remaining = 0
    serving.pull.head = OTHER
    with pytest.raises(RateLimited) as limited:
        call_client(serving, fetch)
    assert 3000 < limited.value.after <= 3600


def test_checks_and_approvals_count_for_this_head_only(serving: ForgeServer) -> None:
    serving.pull.checks = {"a": "success", "b": "failure", "c": "", "d": "skipped"}
    checks = call_client(serving, lambda github: github.checks(SITE, HEAD))
    assert (checks.passed, checks.failed, checks.pending) == (("a",), ("b",), ("c", "d"))
    required = call_client(serving, lambda github: github.checks(SITE, HEAD, ["a", "missing"]))
    assert (required.passed, required.failed, required.pending) == (("a",), (), ("missing",))
    assert call_client(serving, lambda github: github.approvals(SITE, 12, HEAD)) == 1
    assert call_client(serving, lambda github: github.approvals(SITE, 12, OTHER)) == 0
    with pytest.raises(NotAuthorised):
        call_client(serving, lambda github: github.pull_request("acme/none", 1))


@pytest.mark.parametrize("conclusions", [["failure", "success"], ["success", "failure"], ["failure", ""]])
def test_a_shared_check_name_fails_if_any_of_its_checks_fails(serving: ForgeServer, conclusions: list[str]) -> None:
    serving.pull.checks = {"test": conclusions, "other": ["success", ""], "lint": ["success", "neutral"]}
    for required in (None, ["test", "other", "lint"]):
        checks = call_client(serving, lambda github, names=required: github.checks(SITE, HEAD, names))
        assert (checks.passed, checks.failed, checks.pending) == (("lint",), ("test",), ("other",))


@pytest.mark.parametrize(
    ("earlier_run", "failed"),
    [({}, ()), ({"workflow_id": 2}, ("lint", "test")), ({"event": "push"}, ("lint", "test"))],
)
def test_a_check_is_superseded_only_by_a_later_run_of_the_same_workflow_and_event(
    serving: ForgeServer, earlier_run: dict[str, Any], failed: tuple[str, ...]
) -> None:
    serving.pull.earlier_checks, serving.pull.earlier_run = {"lint": "failure", "test": "cancelled"}, earlier_run

    async def read(github: GitHub) -> tuple[tuple[str, ...], int]:
        return (await github.checks(SITE, HEAD)).failed, len(await github.failed_runs(SITE, HEAD))

    assert call_client(serving, read) == (failed, len(failed))


@pytest.mark.parametrize(
    ("earlier", "latest", "expected"),
    [
        ({}, {"build": "failure", "test": "skipped"}, "failed"),
        ({}, {"build": "cancelled", "test": "skipped"}, "failed"),
        ({}, {"build": "", "test": "skipped"}, "pending"),
        ({}, {"build": "success", "test": "skipped"}, "passed"),
        ({}, {"slow": "", "test": "success"}, "passed"),
        ({"test": "cancelled"}, {"build": ""}, "pending"),
        ({"test": "success"}, {"build": ""}, "pending"),
        ({"test": "skipped"}, {"build": "success"}, "pending"),
        ({"test": "failure"}, {"test": "skipped"}, "failed"),
        ({"test": "cancelled"}, {"test": "skipped"}, "failed"),
        ({"test": "failure"}, {"test": "success"}, "passed"),
        ({"test": "success", "lint": "failure"}, {"test": "skipped", "lint": "skipped"}, "passed"),
        ({"build": "failure", "test": "skipped"}, {"build": "success", "test": "skipped"}, "passed"),
        ({"build": "failure", "test": "skipped"}, {"build": "skipped", "test": "skipped"}, "failed"),
    ],
)
def test_a_job_counts_from_the_latest_run_and_a_skip_hides_no_failure(serving, earlier, latest, expected):
    vars(serving.pull).update(earlier_checks=earlier, checks=latest)
    assert call_client(serving, lambda github: github.checks(SITE, HEAD, ["test"])) == Checks(**{expected: ("test",)})


@pytest.mark.parametrize(
    ("ran", "skipped"), [("test (3.11)", "test"), ("test / unit", "test"), ("test 3.11", "test ${{ matrix.python }}")]
)
def test_a_skipped_matrix_hides_no_failure_under_its_other_name(serving, ran, skipped):
    vars(serving.pull).update(earlier_checks={ran: "failure"}, checks={skipped: "skipped"})
    assert ran in call_client(serving, lambda github: github.checks(SITE, HEAD)).failed


def test_a_skip_waits_for_an_earlier_run_that_may_still_fail_the_job(serving):
    vars(serving.pull).update(earlier_checks={"build": "success"}, checks={"test": "skipped"})
    serving.pull.earlier_run = {"status": "in_progress", "conclusion": None}
    assert call_client(serving, lambda github: github.checks(SITE, HEAD, ["test"])) == Checks(pending=("test",))


def test_a_job_is_awaited_from_each_event_of_its_workflow(serving):
    vars(serving.pull).update(earlier_checks={"test": "success"}, earlier_run={"event": "push"}, checks={"build": ""})
    assert call_client(serving, lambda github: github.checks(SITE, HEAD, ["test"])) == Checks(pending=("test",))


def test_a_skip_beside_a_failure_is_no_pass_without_access_to_workflow_runs(serving):
    serving.forge.forbidden = {"runs"}
    serving.pull.checks = {"build": "failure", "test": "skipped"}
    assert call_client(serving, lambda github: github.checks(SITE, HEAD, ["test"])) == Checks(failed=("test",))


def test_the_failed_jobs_of_a_workflow_run_are_run_again_together(serving: ForgeServer) -> None:
    """This works with an ordinary token, but only after the workflow run has finished."""
    serving.pull.checks = {"build": "failure", "lint": "success", "test": "failure", "slow": ""}
    serving.pull.mends = ("build", "test")

    async def rerun(github: GitHub) -> None:
        for run in await github.failed_runs(SITE, HEAD):
            await github.rerun(SITE, run)

    call_client(serving, rerun)
    assert serving.pull.reruns == 0
    serving.pull.checks["slow"] = "success"
    call_client(serving, rerun)
    assert serving.pull.reruns == 1
    assert call_client(serving, lambda github: github.checks(SITE, HEAD)).pending == ("build", "test")
    assert call_client(serving, lambda github: github.checks(SITE, HEAD)).passed == ("build", "lint", "slow", "test")


def message(trial: Trial) -> str:
    return next(condition.message for condition in trial.get(KEY).conditions if condition.type == "Ready")


@pytest.mark.parametrize("forbidden", [set(), {"runs"}])
def test_a_failed_check_that_is_unlisted_during_its_rerun_has_not_passed(serving, monkeypatch, forbidden):
    serving.forge.forbidden = forbidden
    serving.pull.checks = {"lint": "success", "test": "failure"}
    with a_trial(serving, monkeypatch, maxRepairs=0) as trial:
        vars(serving.pull).update(unlisted=("test",), checks={"lint": "success", "test": "success"})
        trial.run_for(300)
        assert ready(trial) == "False/ChecksPending"
        serving.pull.unlisted = ()
        trial.run_for(30)
        assert ready(trial) == "True/Merged"


@pytest.mark.parametrize(
    ("state", "forge", "spec", "expected"),
    [
        ({"unlisted": ("test",), "statuses": {"cla": "success"}}, {}, {}, "waiting for workflow CI (in_progress)"),
        ({"unlisted": ("test",), "statuses": {"test": "success"}, "reruns": 1}, {}, {"requireChecks": ["test"]}, "CI"),
        ({"statuses": {"ci": "failure"}}, {"forbidden": {"status"}}, {}, "that the token may not read"),
        ({}, {"faults": {"graphql": ["timeout"]}}, {}, "whether the base branch has a merge queue: timeout"),
        ({"reviews": [{"login": "bob", "state": "CHANGES_REQUESTED"}]}, {}, {"requireApprovals": 0}, "bob"),
        ({"draft": True}, {}, {"bypassProtection": True}, "is a draft"),
        ({"stack": {"number": 1}}, {}, {}, "is part of a stack"),
        ({"mergeable": False, "checks": {}}, {}, {"requireChecks": ["test"]}, "has merge conflicts"),
        ({"protection": "no"}, {"rules": [{"type": "required_signatures"}]}, {}, "required_signatures"),
        ({}, {"forbidden": {"12"}}, {"credential": "NOPE"}, "NOPE is not set"),
    ],
)
def test_a_merge_is_withheld_with_its_cause(serving, monkeypatch, state, forge, spec, expected):
    vars(serving.pull).update(state)
    vars(serving.forge).update(forge)
    with a_trial(serving, monkeypatch, **spec) as trial:
        assert serving.pull.merges == []
        assert expected in message(trial)


@pytest.mark.parametrize(("checks", "forbidden"), [({}, set()), ({"test": "success"}, {"runs", "status", "events"})])
def test_a_merge_needs_neither_ci_nor_access_to_workflow_runs(serving, monkeypatch, checks, forbidden):
    serving.pull.checks = checks
    serving.forge.forbidden = forbidden
    with a_trial(serving, monkeypatch) as trial:
        assert ready(trial) == "True/Merged"


@pytest.mark.parametrize(
    ("events", "outcome"),
    [
        ([], "False/BaseChanged"),
        (["base_ref_changed", "automatic_base_change_succeeded"], "False/BaseChanged"),
        (["automatic_base_change_succeeded"], "True/Merged"),
    ],
)
def test_only_github_itself_may_change_the_base(serving, monkeypatch, events, outcome):
    vars(serving.pull).update(base="sandbox", checks={"test": ""})
    with a_trial(serving, monkeypatch) as trial:
        vars(serving.pull).update(base="main", checks={"test": "success"})
        serving.pull.events = [{"event": event, "created_at": "2027-01-01T00:00:00Z"} for event in events]
        trial.run_for(30)
        assert ready(trial) == outcome


def test_neither_optional_checks_nor_a_rate_limit_use_up_the_repairs(serving, monkeypatch):
    vars(serving.pull).update(checks={"coverage": "failure", "test": "failure"}, statuses={"visual": "pending"})
    vars(serving.pull).update(external=("coverage",), mends=("test",))
    serving.forge.faults["rerun-failed-jobs"] = ["limited"]
    with a_trial(serving, monkeypatch, requireChecks=["test"], maxRepairs=1) as trial:
        trial.run_for(119)
        assert (ready(trial), serving.pull.reruns) == ("False/RateLimited", 0)
        trial.run_for(90)
        assert (ready(trial), serving.pull.reruns) == ("True/Merged", 1)
        assert [event for event in trial.events(KEY) if "ReplayDiffers" in event] == []


def test_a_merge_by_hand_is_noticed_and_outlasts_the_token(serving, monkeypatch):
    serving.pull.head = OTHER
    with a_trial(serving, monkeypatch) as trial:
        serving.pull.merged = "c" * 40
        trial.run_for(300)
        assert ready(trial) == "True/Merged"
        serving.forge.forbidden = {"12"}
        trial.wake(KEY)
        trial.run()
        assert ready(trial) == "True/Merged"


def test_a_rate_limit_pauses_every_resource_with_that_token(serving, monkeypatch):
    serving.forge.remaining = 0
    with a_trial(serving, monkeypatch) as trial:
        trial.apply("other", {"repository": SITE, "number": 12, "expectedHeadSha": HEAD})
        trial.run()
        assert (trial.get("other").condition("Ready"), len(serving.forge.calls)) == ("False/RateLimited", 1)


YES, NO, DISMISSED, COMMENT = "APPROVED", "CHANGES_REQUESTED", "DISMISSED", "COMMENTED"


@pytest.mark.parametrize(
    ("reviews", "approvals"),
    [
        ([("eve", YES, HEAD)], 1),
        ([("eve", NO, HEAD)], 1),
        ([("app[bot]", YES, HEAD)], 1),
        ([("bob", YES, HEAD)], 2),
        ([("bob", YES, OTHER)], 1),
        ([("bob", NO, HEAD)], 0),
        ([("bob", NO, OTHER)], 0),
        ([("bob", NO, OTHER), ("bob", YES, OTHER)], 1),
        ([("bob", YES, HEAD), ("bob", DISMISSED, HEAD)], 1),
        ([("bob", YES, HEAD), ("bob", COMMENT, HEAD)], 2),
        ([(None, YES, HEAD), (None, NO, HEAD)], 1),
    ],
)
def test_only_the_latest_review_of_each_user_with_write_access_counts(
    serving: ForgeServer, reviews: list[tuple[str | None, str, str]], approvals: int
) -> None:
    """Ada always approves. Eve has read-only access."""
    serving.pull.readers = ("eve",)
    serving.pull.reviews = [{"login": login, "state": state, "commit": commit} for login, state, commit in reviews]
    assert call_client(serving, lambda github: github.approvals(SITE, 12, HEAD)) == approvals


@pytest.fixture
def fleet(serving: ForgeServer) -> Iterator[Fleet]:
    with tempfile.TemporaryDirectory(prefix="rm") as name:
        directory = Path(name)
        (directory / "server.toml").write_text(
            '[definitions]\nloadSeconds = 120\npassEnvironment = ["GITHUB_TOKEN", "GITHUB_API_URL"]\n'
        )
        instance = Fleet(directory)
        instance.cwd = directory
        instance.environment |= {
            "XDG_CONFIG_HOME": str(directory / "config"),
            "GITHUB_API_URL": serving.url,
            "GITHUB_TOKEN": "sentinel-credential",
        }
        yield instance
        instance.end()


@pytest.mark.req("CA1", "T57")
def test_a_pull_request_goes_from_red_checks_to_merged(serving: ForgeServer, fleet: Fleet) -> None:
    """The merge response is lost in transit, and the credential is never stored."""
    serving.pull.checks, serving.pull.mends = {"build": "success", "test": "failure"}, ("test",)
    serving.forge.faults["merge"] = ["lost"]
    fleet.server("--config", str(fleet.directory / "server.toml"))
    spec = {"repository": SITE, "number": 12, "expectedHeadSha": HEAD, "pollSeconds": 1}
    document = {"apiVersion": "rmctl/v1", "kind": "pull-request", "metadata": {"key": "acme/site#12"}, "spec": spec}
    applied = fleet.rmctl("apply", "-f", "-", "--wait", "--timeout", "300s", stdin=json.dumps(document))
    assert applied.code == 0, applied.err
    assert [request["sha"] for request in serving.pull.merges] == [HEAD]
    described = fleet.rmctl("describe", "pull-request", "acme/site#12")
    assert described.out.startswith(f"pull-request/acme/site#12 was merged as {serving.pull.merged[:12]}")
    assert "repair-pull-request" in described.out
    assert "EffectRecovered" in described.out
    assert re.search(
        rf"\n\nRepository +{SITE} +Head +{HEAD[:12]}\nChecks +.*passed.*\nNext step +none\n", described.out
    )
    assert f"repair:{SITE}:12:{HEAD[:12]}:1" in described.out
    assert re.findall(r"[0-9a-f-]{36}", described.out) == []
    assert HEAD in fleet.rmctl("describe", "pull-request", "acme/site#12", "-o", "json").out
    for path in (*fleet.directory.glob("*.db*"), *fleet.directory.glob("*.log")):
        assert b"sentinel-credential" not in path.read_bytes()
    events = fleet.rmctl("events", "-o", "json").out + fleet.rmctl("get", "effects", "-o", "json").out
    assert "sentinel-credential" not in events


REVIEW = """\
from pathlib import Path

from rmctl import workflow


@workflow("read-it")
def read(ctx, inputs):
    page = ctx.step("read", lambda: (Path(inputs["worktree"]) / "page.txt").read_text())
    return {"approved": page == "mended"}
"""


def test_a_review_runs_in_a_worktree_and_only_an_approved_head_is_merged(serving: ForgeServer, fleet: Fleet) -> None:
    """Uses a real server, runners, workflow process and git."""
    site = Site(fleet.directory / "git")
    workflows = fleet.directory / ".rm" / "workflows"
    workflows.mkdir(parents=True)
    (workflows / "read-it.workflow.py").write_text(REVIEW)
    fleet.server("--config", str(fleet.directory / "server.toml"))

    def applied(text: str) -> CliResult:
        serving.pull.head = serving.pull.first_head = site.push(12, text)
        spec = {"repository": SITE, "number": 12, "expectedHeadSha": serving.pull.head, "pollSeconds": 1}
        spec |= {"review": "read-it", "checkout": str(site.clone)}
        document = {"apiVersion": "rmctl/v1", "kind": "pull-request", "metadata": {"key": "acme/site#12"}, "spec": spec}
        return fleet.rmctl("apply", "-f", "-", "--wait", "--timeout", "300s", stdin=json.dumps(document))

    rejected = applied("broken")
    assert "read-it rejected it: no reason given" in rejected.err + rejected.out
    assert len(site.worktrees) == 1
    approved = applied("mended")
    assert approved.code == 0, approved.err
    assert [request["sha"] for request in serving.pull.merges] == [serving.pull.head]
    removed = fleet.rmctl(
        "wait", "pull-request/acme/site#12", "--for", "condition=WorktreeRemoved", "--timeout", "300s"
    )
    assert removed.code == 0, removed.err
    assert site.worktrees == []
    for path in (*fleet.directory.glob("*.db*"), *fleet.directory.glob("*.log"), site.clone / ".git" / "config"):
        assert b"sentinel-credential" not in path.read_bytes()


def test_the_demo_forge_listens_only_on_loopback(fleet: Fleet) -> None:
    rejected = fleet.rmctl("dev", "forge", "--listen", "0.0.0.0:0")
    assert (rejected.code, "expected 127.0.0.1:PORT" in rejected.err) == (2, True)
    forge = fleet._start("dev", "forge", "--listen", "127.0.0.1:0")
    assert forge.line.startswith("rmctl forge ready  http://127.0.0.1:")
    url = forge.line.split()[3]
    pull = httpx2.get(f"{url}/repos/acme/site/pulls/12", timeout=60).json()
    assert (pull["state"], pull["merged"]) == ("open", False)
