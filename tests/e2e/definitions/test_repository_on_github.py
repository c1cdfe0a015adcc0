"""What only GitHub has, against the fake: reruns, logs, rulesets, apps and rate limits."""

from __future__ import annotations

import asyncio
import tempfile
from contextlib import contextmanager

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from rmctl.cli.demo.fake_github import HOUR, RATE_LIMIT, Pull
from rmctl.controllers.providers import github
from rmctl.controllers.providers.forge import BranchRules, ForgeUnavailable
from rmctl.controllers.providers.git_remote import GitRemote
from rmctl.controllers.providers.github_forge import GitHubForge, api_of
from rmctl.resources.records.effect import Rejected
from tests.fixtures.forges import fake_github  # noqa: F401
from tests.support.github_server import SITE
from tests.support.repository_trial import RepositoryTrial
from tests.support.simulated_forge import SPEC


@contextmanager
def a_trial(serving, required="test", **secret):
    serving.pull.labels = ("merge",)
    serving.forge.is_enterprise = True
    spec = {**SPEC, "url": f"{serving.url}/{SITE}", "forge": "github", "requireChecks": [required]}
    with RepositoryTrial(spec, **secret) as trial:
        serving.forge.now = trial.clock.now
        yield trial


def test_a_required_check_is_rerun_once_despite_a_crash_and_then_repaired(serving, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(GitRemote, "export", lambda *_: None)  # the fake serves no Git
    vars(serving.pull).update(checks={"test": "failure", "coverage": "failure"}, external=("coverage",))
    with a_trial(serving, token="a-token") as trial:
        with trial.crash_after("rerun:1"):
            trial.run()
        trial.run_for(60)
    assert (serving.pull.reruns, serving.pull.descriptions) == (1, {"rmctl": "test failed; repair 1 of 3"})
    assert [path.read_text() for path in tmp_path.glob("*/failed-checks/*")] == ["test\n\n\njob 12000 failed\n"]


@pytest.mark.parametrize(
    ("state", "message"),
    [
        (
            {"checks": {"test-unit": "success", "test-e2e": ""}, "unlisted": ("test-e2e",)},
            "waiting for workflow CI (in_progress)",
        ),
        (
            {
                "checks": {"test-unit": "success"},
                "earlier_checks": {"gate": "success"},
                "earlier_run": {"workflow_id": 2, "conclusion": "action_required"},
            },
            "waiting for workflow CI (action_required)",
        ),
        (
            {"checks": {"test-unit": ""}, "unlisted": ("test-unit",), "earlier_checks": {"test-unit": "cancelled"}},
            "waiting for test-unit",
        ),
        ({"checks": {"build": "failure", "test-unit": "skipped"}, "reruns": 1}, "a failed run skipped test-unit"),
    ],
    ids=["late job", "run awaiting permission", "superseded run", "skip after a failure"],
)
def test_an_outdated_or_incomplete_run_is_neither_merged_nor_rerun(serving, state, message):
    vars(serving.pull).update(state)
    with a_trial(serving, "test-*", token="a-token") as trial:
        trial.run_for(60)
        assert trial.message(12).startswith(message)
    assert (serving.pull.merges, serving.pull.reruns) == ([], state.get("reruns", 0))


def read_rules(serving, method="squash"):
    async def read():
        async with github.http_client() as http:
            return await GitHubForge(http, serving.url, SITE, "a-token").rules("main", method)

    return asyncio.run(read())


def test_a_refusal_that_quotes_the_token_is_posted_without_it(serving, monkeypatch):
    async def merge(*_):
        return Rejected("405: a-token may not merge")

    monkeypatch.setattr(GitHubForge, "merge", merge)  # the fake never echoes a request
    serving.pull.checks = {"test": "success"}
    with a_trial(serving, token="a-token") as trial:
        trial.run_for(30)
    assert "405: *** may not merge" in serving.pull.descriptions["rmctl"]


def test_rulesets_and_classic_protection_are_named_together(serving):
    assert read_rules(serving) == BranchRules()
    reviews = {"required_approving_review_count": 2, "dismiss_stale_reviews_on_push": True}
    serving.forge.rules = [{"type": "deletion"}, {"type": "update"}, {"type": "pull_request", "parameters": reviews}]
    serving.forge.protection = {
        "requiredApprovingReviewCount": 1,
        "requiresSignatures": True,
        "requiresConversationResolution": True,
    }
    for_merging = ("2 approvals", "permission to update it", "resolved conversations", "signed commits")
    assert read_rules(serving) == BranchRules(for_merging, ("signed commits",), reviews_every_push=True)
    serving.forge.faults["graphql"] = ["timeout"]
    with pytest.raises(ForgeUnavailable, match="timeout"):
        read_rules(serving)


@pytest.mark.parametrize(
    ("kind", "parameters", "blocks"),
    [
        ("commit_author_email_pattern", {"operator": "ends_with", "pattern": "@example.com"}, True),
        ("committer_email_pattern", {"operator": "contains", "pattern": "noreply", "negate": True}, True),
        ("committer_email_pattern", {"operator": "starts_with", "pattern": "root@", "negate": True}, False),
        ("commit_message_pattern", {"operator": "regex", "pattern": "^(feat|fix): "}, True),
        ("commit_message_pattern", {"operator": "regex", "pattern": "^[A-Z]"}, False),
    ],
)
def test_a_rule_on_commit_metadata_blocks_rmctls_commits_unless_they_are_squashed(serving, kind, parameters, blocks):
    serving.forge.rules = [{"type": kind, "parameters": parameters}]
    assert bool(read_rules(serving, "merge").against_own_commits) == blocks
    assert read_rules(serving, "squash").against_own_commits == ()


@pytest.mark.parametrize(
    ("site", "api"),
    [
        ("https://github.com", "https://api.github.com"),
        ("https://acme.ghe.com", "https://api.acme.ghe.com"),
        ("https://ghe.com.example", "https://ghe.com.example/api/v3"),
    ],
)
def test_each_edition_of_github_has_its_api_address(site, api):
    assert (api_of(site), github.site(api)) == (api, site)


def test_an_apps_token_is_renewed_before_it_expires(serving):
    key = rsa.generate_private_key(65537, 2048).private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    serving.pull.approvals = ()
    with a_trial(serving, appId="7", privateKey="not a key") as trial:
        trial.run()
        assert "privateKey is not an RSA private key" in trial.message("site")
        trial.set_secret("forge", "privateKey", key.decode())
        trial.run()
        trial.clock.advance(HOUR)
        serving.pull.approvals = ("reviewer",)
        trial.run()
        assert (trial.reasons(), len(serving.forge.expiries)) == ({12: "Merged"}, 2)


def test_a_token_from_the_environment_is_never_sent(serving, monkeypatch):
    monkeypatch.setenv("GITHUB_TOKEN", "from-the-environment")
    with a_trial(serving) as trial:
        trial.run()
        assert (trial.get("site").condition("Stalled"), serving.forge.calls) == ("True/NoSecret", [])


def test_a_rate_limit_pauses_the_repository_and_its_children_and_deletes_none(serving):
    serving.pull.approvals = ()
    with a_trial(serving, token="a-token") as trial:
        trial.run()
        serving.pull.updated_at = 1
        vars(serving.forge).update(remaining=0, calls=[])
        trial.run_for(600)
        assert (trial.get("site").condition("Ready"), trial.reasons()) == ("False/RateLimited", {12: "RateLimited"})
        assert len([call for call in serving.forge.calls if not call.startswith("304")]) == 1


@pytest.mark.night
@pytest.mark.timeout(1200)
def test_a_hundred_idle_pull_requests_use_under_a_tenth_of_the_hourly_limit(serving):
    """Each hour starts without ETags, as it does when a token is renewed or a runner is replaced."""
    for number in range(1, 101):
        state = ({"checks": {"test": "success"}}, {"checks": {"test": ""}, "approvals": ("reviewer",)})[number % 2]
        serving.forge.pulls[SITE, number] = Pull(number, f"{number:040x}", labels=("merge",), **state)
    with a_trial(serving, token="a-token") as trial:
        trial.run()
        trial.clock.advance(HOUR + 1)
        trial.run()
        used = []
        for _ in range(5):
            github._response_cache.clear()
            serving.forge.remaining = RATE_LIMIT
            for _ in range(4):  # the listings in between would get a 304
                trial.clock.advance(HOUR / 4)
                trial.run()
            used.append(RATE_LIMIT - serving.forge.remaining)
        print(f"requests per hour: {used}")
        assert sorted(trial.reasons().values()) == ["AwaitingApproval"] * 50 + ["AwaitingChecks"] * 50
        assert max(used) < RATE_LIMIT / 10
