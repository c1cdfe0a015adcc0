"""Every implementation of `Forge` behaves alike, against a real Gitea and the fake GitHub."""

from __future__ import annotations

import asyncio
from itertools import count

import pytest

from rmctl import Applied, Deferred, Rejected
from rmctl.cli.demo.fake_github import Pull
from rmctl.controllers.providers.forge import BranchRules, Check, Evidence, NotAuthorised, Push
from rmctl.controllers.providers.gitea_forge import GiteaForge
from rmctl.controllers.providers.github import http_client
from rmctl.controllers.providers.github_forge import GitHubForge
from tests.fixtures.forges import fake_github, real_gitea  # noqa: F401
from tests.support.gitea import OWNER, GiteaRepository
from tests.support.waiting import until


class GitHubRepository:
    """Arranges the fake as `GiteaRepository` does Gitea, with one pull request."""

    name = "acme/other"
    token = "a-token"

    def __init__(self, fake):
        self._fake = fake
        fake.is_enterprise = True
        self._commits = (f"{number:040x}" for number in count(1))

    def open(self, author):
        self._pull = self._fake.pulls[self.name, 1] = Pull(1, "0" * 40, author=author, labels=("merge",))
        self._pull.readers = ("outsider", "reader")
        self.push(1, author)
        self.review(1)

    def head(self, _):
        return self._pull.head

    def push(self, _, account):
        pull = self._pull
        entry = {"before": pull.head, "after": next(self._commits), "actor": {"login": account}}
        pull.activity.append(entry | {"activity_type": "push" if pull.activity else "branch_creation"})
        pull.head = entry["after"]
        return pull.head

    def forget_push(self, _, head):
        self._pull.activity = [entry for entry in self._pull.activity if entry["after"] != head]

    def review(self, _, account="reviewer", approves=True):
        state = "APPROVED" if approves else "CHANGES_REQUESTED"
        self._pull.reviews.append({"login": account, "state": state, "commit": self._pull.head, "body": "Reviewed"})

    def comment(self, _, account, body, path=""):
        self._pull.comments.append({"login": account, "body": body} | ({"path": path, "line": 1} if path else {}))

    def set_draft(self, _, is_draft):
        event = "convert_to_draft" if is_draft else "ready_for_review"
        self._pull.events.append({"event": event, "created_at": "2027-01-01T00:00:00Z"})

    def dismiss(self, _, review):
        self._pull.reviews[review - 1]["state"] = "DISMISSED"

    def demote(self, account):
        self._pull.readers += (account,)

    def schedule_merge(self, _):
        self._pull.auto_merge = True

    def cancel_merge(self, _):
        self._pull.auto_merge = False

    def retarget(self, _, base):
        self._pull.base = base
        self._pull.events.append({"event": "base_ref_changed", "created_at": "2027-01-01T00:00:00Z"})

    def require(self, check):
        parameters = {"required_status_checks": [{"context": check}]}
        self._fake.rules.append({"type": "required_status_checks", "parameters": parameters})
        self._pull.protection = f"{check} is expected"

    def set_status(self, _, name, state):
        self._pull.statuses[name] = state


class BlockingForge:
    def __init__(self, implementation, url, site, page_size):
        self._connect = lambda http: implementation(http, url, site.name, site.token)
        self.site = site
        self.page_size = page_size
        site.open(author="bot")

    def __getattr__(self, name):
        async def call(*arguments):
            async with http_client() as http:
                return await getattr(self._connect(http), name)(*arguments)

        return lambda *arguments: asyncio.run(call(*arguments))

    def merge_eventually(self, commit):
        return until(lambda: self.merge(1, commit, "squash"), lambda outcome: not isinstance(outcome, Deferred))


GITEA = pytest.param("gitea", marks=[pytest.mark.needs("gitea"), pytest.mark.night])
only_on_gitea = pytest.mark.parametrize("forge", [GITEA], indirect=True)


@pytest.fixture(params=["github", GITEA])
def forge(request):
    if request.param == "gitea":
        gitea = request.getfixturevalue("gitea")
        return BlockingForge(GiteaForge, gitea.url, GiteaRepository(gitea), page_size=10)
    serving = request.getfixturevalue("serving")
    return BlockingForge(GitHubForge, serving.url, GitHubRepository(serving.forge), page_size=100)


def test_a_pull_request_is_listed_until_it_is_merged_once_at_its_head(forge):
    (pull,) = forge.open_pulls()
    assert (pull.author, pull.head, pull.base, pull.labels) == ("bot", forge.site.head(1), "main", {"merge"})
    assert (pull.is_fork, pull.is_draft, forge.account()) == (False, False, "merger")
    assert pull.url.endswith(("/pull/1", "/pulls/1"))
    base = forge.branch("main").head
    assert not forge.is_behind(pull.head, base)
    assert (forge.merge_base(pull, base), forge.checks(base).checks) == (base, [])
    head = forge.site.push(1, "author")
    assert isinstance(forge.merge_eventually(pull.head), Rejected)
    assert forge.merge_eventually(head) == Applied(forge.pull(1).merge_sha)
    assert isinstance(forge.merge_eventually(head), Rejected)
    assert (forge.pull(1).state, forge.open_pulls()) == ("merged", [])
    with pytest.raises(NotAuthorised):
        forge.pull(2)


def test_checks_are_read_from_every_page_and_the_branch_can_require_one(forge):
    head = forge.site.head(1)
    assert forge.checks(head).checks == []
    forge.site.set_status(head, "first", "failure")
    for number in range(forge.page_size):
        forge.site.set_status(head, f"check {number}", "success")
    forge.site.set_status(head, "last", "error")
    forge.set_status(head, Check("rmctl", "failed", "before"))
    forge.set_status(head, Check("rmctl", "pending", "after"))
    unpassed = {check for check in forge.checks(head).checks if check.state != "passed"}
    assert unpassed == {Check("first", "failed"), Check("last", "failed"), Check("rmctl", "pending", "after")}
    forge.site.require("first")
    assert forge.branch("main").required_checks == ("first",)
    assert isinstance(forge.merge_eventually(head), Rejected)


def test_only_the_latest_standing_review_of_a_current_writer_counts(forge):
    forge.site.review(1, "outsider")
    forge.site.review(1, "reader")
    forge.site.review(1, "reader", approves=False)
    forge.site.review(1, "author")
    forge.site.review(1, "author", approves=False)
    reviews = {review.author: review for review in forge.reviews(1)}
    assert {name: review.approves for name, review in reviews.items()} == {"reviewer": True, "author": False}
    assert reviews["reviewer"].commit == forge.site.head(1)
    forge.site.dismiss(1, reviews["author"].id)
    forge.site.demote("reviewer")
    assert forge.reviews(1) == []


def test_the_record_names_who_pushed_unless_it_has_a_gap_and_shows_a_change_of_base(forge):
    expected = [Push("bot", forge.site.head(1))]
    expected += [Push(account, forge.site.push(1, account)) for account in ("author", "bot")]
    until(lambda: forge.pushes(forge.pull(1)), lambda pushes: pushes == expected)
    forge.site.forget_push(1, expected[1].head)
    assert forge.pushes(forge.pull(1)) == []
    assert forge.retargetings(1) == []
    for _ in range(forge.page_size):
        forge.site.review(1)
    forge.site.retarget(1, "sandbox")
    assert (forge.pull(1).base, len(forge.retargetings(1))) == ("sandbox", 1)


def test_the_forges_own_auto_merge_is_reported(forge):
    forge.site.require("test")
    assert forge.pull(1).has_auto_merge is False
    forge.site.schedule_merge(1)
    forge.site.push(1, "merger")
    assert forge.pull(1).has_auto_merge is True
    forge.site.cancel_merge(1)
    assert forge.pull(1).has_auto_merge is False


def test_comments_are_read_from_the_conversation_the_reviews_and_the_diff(forge):
    (path,) = forge.changed_files(1)
    forge.site.comment(1, "outsider", "Hello")
    forge.site.comment(1, "reader", "Here", path)
    assert isinstance(forge.comment(1, "<!-- marker -->\nDone"), Applied)
    assert {(each.author, each.body, each.path, each.line) for each in forge.comments(1) if each.body} == {
        ("reviewer", "Reviewed", None, None),
        ("outsider", "Hello", None, None),
        ("reader", "Here", path, 1),
        ("merger", "<!-- marker -->\nDone", None, None),
    }
    forge.site.review(1, "reader")
    assert forge.writers(1, ["outsider", "reader", "reviewer"]) == {"reviewer"}


@pytest.mark.parametrize("forge", ["github"], indirect=True)
def test_an_app_may_lack_the_permission_to_comment(forge, serving):
    serving.forge.forbidden = {"comments"}
    assert isinstance(forge.comment(1, "Done"), Rejected)


def test_the_end_of_a_draft_is_reported(forge):
    forge.site.set_draft(1, is_draft=True)
    assert forge.ready_at(1) == 0
    forge.site.set_draft(1, is_draft=False)
    assert forge.ready_at(1) > 0


@only_on_gitea
def test_any_writer_is_known_once_no_team_is_read_only_and_a_token_may_lack_the_scope_to_comment(forge):
    site = forge.site
    site.call(OWNER, "DELETE", f"/teams/{site.name.partition('/')[2]}-read")
    assert forge.writers(1, ["outsider", "reader", "author"]) == {"author"}
    scopes = ["write:repository", "read:issue", "read:user"]
    site.token = site.gitea.call("merger", "POST", "/users/merger/tokens", name="older", scopes=scopes)["sha1"]
    assert isinstance(forge.comment(1, "Done"), Rejected)
    assert [each.body for each in forge.comments(1)] == ["Reviewed"]


@only_on_gitea
def test_a_skipped_status_is_evidence_only_beside_a_success_of_its_run(forge):
    head = forge.site.head(1)

    def evidence(run, ready_at=0, **statuses):
        for name, state in statuses.items():
            forge.site.set_status(head, name, state, f"/{forge.site.name}/actions/runs/{run}/jobs/{len(name)}")
        return Evidence.of([check for check in forge.checks(head).checks if check.name == "test"], ready_at)

    skipped, far_future = frozenset({"test"}), 2**40
    assert evidence(1, test="skipped") == Evidence(skipped, is_missing=True)
    assert evidence(2, cla="success") == Evidence(skipped, is_missing=True)
    assert evidence(3, ready_at=1, changes="success", test="skipped") == Evidence(skipped)
    assert evidence(3, far_future) == Evidence(skipped, skipped_as_draft=skipped)
    assert evidence(4, far_future, test="success") == Evidence()
    assert evidence(5, far_future, test="skipped") == Evidence()


def objectors(forge):
    return {review.author for review in forge.reviews(1) if not review.approves}


@only_on_gitea
def test_a_writers_change_request_stands_after_another_review_is_requested(forge):
    forge.site.review(1, approves=False)
    forge.site.call("bot", "POST", "/pulls/1/requested_reviewers", reviewers=["reviewer"])
    forge.site.call("reviewer", "POST", "/pulls/1/reviews", event="COMMENT", body="Not yet")
    assert objectors(forge) == {"reviewer"}


@only_on_gitea
def test_an_unofficial_change_request_stands_if_an_allowlist_could_explain_it(forge):
    forge.site.protect(enable_approvals_whitelist=True, approvals_whitelist_username=["reviewer"])
    forge.site.review(1, "author", approves=False)
    assert objectors(forge) == {"author"}
    forge.site.call(OWNER, "PUT", "/collaborators/merger", permission="admin")
    assert objectors(forge) == {"author"}
    forge.site.call(OWNER, "PATCH", "/branch_protections/main", enable_approvals_whitelist=False)
    forge.site.review(1, "author")
    forge.site.review(1, "reader", approves=False)
    assert objectors(forge) == set()


@only_on_gitea
def test_only_an_administrator_can_read_all_rules_of_a_branch(forge):
    assert forge.rules("main", "squash") == BranchRules()
    forge.site.protect(required_approvals=2, require_signed_commits=True, dismiss_stale_approvals=True)
    assert forge.rules("main", "squash") == BranchRules(("2 approvals",))
    forge.site.call(OWNER, "PUT", "/collaborators/merger", permission="admin")
    expected = BranchRules(("2 approvals", "signed commits"), ("signed commits",), reviews_every_push=True)
    assert forge.rules("main", "squash") == expected


@only_on_gitea
def test_the_record_starts_again_at_a_force_push(forge):
    replaced = forge.site.push(1, "author")
    fork_point = forge.branch("main").head
    base = forge.site.push_to_base({"other": "text\n"})
    assert forge.merge_base(forge.pull(1), base) == fork_point
    rebased = forge.site.force_push(1, "bot", {"src/1": "rebased\n"})
    expected = [Push("bot", rebased, replaced), Push("author", forge.site.push(1, "author"))]
    until(lambda: forge.pushes(forge.pull(1)), lambda pushes: pushes == expected)
    assert forge.merge_base(forge.pull(1), base) == base


@only_on_gitea
def test_a_skipped_status_passes_only_if_it_hides_no_failure(forge):
    head = forge.site.head(1)

    def state_of_test(run, **statuses):
        for name, state in statuses.items():
            forge.site.set_status(head, name, state, f"/{forge.site.name}/actions/runs/{run}/jobs/{len(name)}")
        return next(check.state for check in forge.checks(head).checks if check.name == "test")

    assert state_of_test(1, build="pending", test="skipped") == "pending"
    assert state_of_test(1, build="failure") == "failed"
    assert state_of_test(1, build="success") == "passed"
    assert state_of_test(2, coverage="failure") == "passed"
    assert state_of_test(3, test="failure") == "failed"
    assert state_of_test(4, test="pending") == "pending"
    assert state_of_test(4, test="skipped") == "failed"
    assert state_of_test(5, test="success") == "passed"
    assert state_of_test(6, test="skipped") == "passed"


@only_on_gitea
def test_a_squash_keeps_the_description(forge):
    assert isinstance(forge.merge_eventually(forge.site.head(1)), Applied)
    assert forge.site.git("log", "-1", "--format=%B", "main").startswith("Change <b>1</b> (#1)\n\nWhy 1 is needed.\n")
