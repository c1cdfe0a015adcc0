"""Every implementation of `Forge` behaves alike, against a real Gitea and the fake GitHub."""

from __future__ import annotations

import asyncio
from itertools import count

import pytest

from rmctl import Applied, Deferred, Rejected
from rmctl.cli.demo.fake_github import Pull
from rmctl.controllers.providers.forge import Check, NotAuthorised, Push
from rmctl.controllers.providers.gitea_forge import GiteaForge
from rmctl.controllers.providers.github import http_client
from rmctl.controllers.providers.github_forge import GitHubForge
from tests.fixtures.forges import fake_github, real_gitea  # noqa: F401
from tests.support.gitea import GiteaRepository
from tests.support.waiting import until


class GitHubRepository:
    """Arranges the fake as `GiteaRepository` does Gitea, with one pull request."""

    name = "acme/other"
    token = "a-token"

    def __init__(self, fake):
        self._fake = fake
        self._commits = (f"{number:040x}" for number in count(1))

    def open(self, author):
        self._pull = self._fake.pulls[self.name, 1] = Pull(1, "0" * 40, author=author, labels=("merge",))
        self._pull.readers = ("outsider",)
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
        self._pull.reviews.append({"login": account, "state": state, "commit": self._pull.head})

    def dismiss(self, _, review):
        self._pull.reviews[review - 1]["state"] = "DISMISSED"

    def demote(self, account):
        self._pull.readers += (account,)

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


@pytest.fixture(params=["github", pytest.param("gitea", marks=[pytest.mark.needs("gitea"), pytest.mark.night])])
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
    assert not forge.is_behind(pull.head, forge.branch("main").head)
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
