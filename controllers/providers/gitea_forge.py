"""Implements `Forge` for Gitea."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import zip_longest
from typing import Any
from urllib.parse import quote

import httpx2

from rmctl.controllers.providers.forge import (
    OWN_STATUS,
    SIGNED_COMMITS,
    Branch,
    BranchRules,
    Check,
    CheckResults,
    CheckState,
    Comment,
    ForgeUnavailable,
    NotAuthorised,
    Outcome,
    Pull,
    Push,
    Retargeting,
    Review,
    account_of,
    describe_approvals,
    join_run,
    settle_skip,
    status_request,
    worst_state,
)
from rmctl.resources.instants import timestamp
from rmctl.resources.records.effect import Applied, Deferred, Rejected, Unknown

CHECK_STATES: Mapping[str, CheckState] = {"success": "passed", "skipped": "passed", "pending": "pending"}
ACTIONS_RUN = re.compile(r"/actions/runs/\d+")
AUTO_MERGE_EVENTS = {"pull_scheduled_merge": True, "pull_cancel_scheduled_merge": False}
DRAFT_PREFIXES = ("wip:", "[wip]")
"""The default. The API does not show a site's own."""
PAGE_SIZE = 50
MERGE_SECONDS = 120.0
RETRY_SECONDS = 2.0


class GiteaForge:
    def __init__(self, http: httpx2.AsyncClient, site: str, repository: str, token: str) -> None:
        self._http = http
        self._headers = {"authorization": f"token {token}"}
        self._api = f"{site}/api/v1"
        self._url = f"{self._api}/repos/{repository}"

    async def account(self) -> str:
        return account_of(_parse(await self._http.get(f"{self._api}/user", headers=self._headers)))

    async def open_pulls(self) -> list[Pull]:
        return [Pull.from_document(pull) for pull in await self._get_all("/pulls", state="open", sort="oldest")]

    async def pull(self, number: int) -> Pull:
        pull = Pull.from_document(await self._get(f"/pulls/{number}"))
        if pull.state != "open":
            return pull
        events = [each["type"] for each in await self._timeline(number) if each["type"] in AUTO_MERGE_EVENTS]
        return replace(pull, has_auto_merge=bool(events) and AUTO_MERGE_EVENTS[events[-1]])

    async def branch(self, name: str) -> Branch:
        document = await self._get(f"/branches/{quote(name)}")
        required = document["status_check_contexts"] if document["enable_status_check"] else None
        return Branch(document["commit"]["id"], tuple(required or ()))

    async def rules(self, branch: str, _merge_method: str) -> BranchRules:
        protection = await self._protection(branch)
        approvals = describe_approvals(protection["required_approvals"])
        signatures = (SIGNED_COMMITS,) if protection.get("require_signed_commits") else ()
        voids_stale = protection.get("dismiss_stale_approvals") or protection.get("ignore_stale_approvals")
        return BranchRules((*approvals, *signatures), signatures, reviews_every_push=bool(approvals and voids_stale))

    async def _protection(self, branch: str) -> Any:
        """Return the branch's document, with the fields of its protection rule if the token is an administrator's."""
        document = await self._get(f"/branches/{quote(branch)}")
        if name := document["effective_branch_protection_name"]:
            with suppress(NotAuthorised):
                document |= await self._get(f"/branch_protections/{quote(name, safe='')}")
        return document

    async def is_behind(self, commit: str, base: str) -> bool:
        return bool(await self._commits_between(commit, base))

    async def merge_base(self, pull: Pull, base: str) -> str:
        """The pull request's own `merge_base` lags behind its head."""
        missing = {commit["sha"]: commit["parents"] for commit in await self._commits_between(pull.head, base)}
        while missing.get(base):
            base = missing[base][0]["sha"]
        return base

    async def checks(self, commit: str) -> CheckResults:
        """The response's own `state` covers only one page, so it is ignored."""
        statuses = await self._get_all(f"/commits/{commit}/status", "statuses")
        if all(each["status"] != "skipped" for each in statuses):
            return CheckResults([_parse_status(each) for each in statuses])
        return CheckResults(_settle_skips(statuses, await self._get_all(f"/commits/{commit}/statuses")))

    async def log(self, _check: Check) -> bytes:
        return b""

    async def reviews(self, number: int) -> list[Review]:
        latest = {
            account_of(review["user"]): review
            for review in await self._get_all(f"/pulls/{number}/reviews")
            if review["state"] in ("APPROVED", "REQUEST_CHANGES")
        }
        # `official` outlives its author's access. The assignees are current, but include teams that may only read.
        assignees = set(map(account_of, await self._get("/assignees")))
        reviews = []
        for author, review in latest.items():
            approves = review["state"] == "APPROVED"
            if author not in assignees or review["dismissed"]:
                continue
            if review["official"] or not (approves or await self._is_by_a_reader(number, review)):
                reviews.append(
                    Review(review["id"], author, approves, review["commit_id"], timestamp(review["submitted_at"]))
                )
        return reviews

    async def _is_by_a_reader(self, number: int, review: Any) -> bool:
        """Return True if nothing but a lack of write access can explain why an assignee's review is not official.

        The token may not list a team's members, and `/collaborators/NAME/permission` ignores a team's write access.
        """
        author = account_of(review["user"])
        for event in await self._timeline(number):
            is_request = event["type"] == "review_request" and account_of(event["assignee"]) == author
            if is_request and timestamp(event["created_at"]) >= timestamp(review["submitted_at"]):
                return False  # a new request makes the earlier review unofficial
        protection = await self._protection((await self._get(f"/pulls/{number}"))["base"]["ref"])
        if protection["protected"] and protection.get("enable_approvals_whitelist", True):
            return False
        return await self._has_read_only_team() is True

    async def _has_read_only_team(self) -> bool | None:
        """Without one, every assignee is a writer now. Return None if Gitea does not say."""
        response = await self._http.get(f"{self._url}/teams", headers=self._headers)
        if not response.is_success:
            return False if response.status_code == 405 else None  # a user's repository has no teams
        return any(team["units_map"].get("repo.code") in (None, "none", "read") for team in response.json())

    async def pushes(self, pull: Pull) -> list[Push]:
        """Gitea credits whoever opens a pull request with the pushes before that."""
        events = await self._timeline(pull.number)
        if any(event["type"] == "change_target_branch" for event in events):  # that rewrites the record
            return []
        entries = [{**json.loads(each["body"]), "user": each["user"]} for each in events if each["type"] == "pull_push"]
        return _trace_pushes(entries, await self._commits_between(pull.base, pull.head))

    async def retargetings(self, number: int) -> list[Retargeting]:
        events = await self._timeline(number)
        return [Retargeting(timestamp(each["created_at"])) for each in events if each["type"] == "change_target_branch"]

    async def ready_at(self, number: int) -> float:
        renames = [each for each in await self._timeline(number) if each["type"] == "change_title"]
        ends = [each for each in renames if _is_draft(each["old_title"]) and not _is_draft(each["new_title"])]
        return max((timestamp(each["created_at"]) for each in ends), default=0)

    async def changed_files(self, number: int) -> list[str]:
        return [each["filename"] for each in await self._get_all(f"/pulls/{number}/files")]

    async def comments(self, number: int) -> list[Comment]:
        comments = [Comment.from_document(each) for each in await self._get(f"/issues/{number}/comments")]
        for review in await self._get_all(f"/pulls/{number}/reviews"):
            if review["state"] == "PENDING":
                continue
            comments.append(Comment.from_document(review))
            if review["comments_count"]:
                on_lines = await self._get(f"/pulls/{number}/reviews/{review['id']}/comments")
                comments += [Comment.from_document(each, each["position"] or None) for each in on_lines]
        return comments

    async def writers(self, number: int, accounts: Iterable[str]) -> set[str]:
        """If some assignees may only read, it takes an official review to show that one may write."""
        assignees = set(map(account_of, await self._get("/assignees"))).intersection(accounts)
        if await self._has_read_only_team() is False:
            return assignees
        reviews = await self._get_all(f"/pulls/{number}/reviews")
        verdicts = [review for review in reviews if review["state"] in ("APPROVED", "REQUEST_CHANGES")]
        return assignees & {account_of(review["user"]) for review in verdicts if review["official"]}

    async def comment(self, number: int, body: str) -> Outcome:
        url = f"{self._url}/issues/{number}/comments"
        response = await self._http.post(url, json={"body": body}, headers=self._headers)
        if response.is_success:
            return Applied(response.json()["html_url"])
        return Unknown(_describe(response)) if response.is_server_error else Rejected(_describe(response))

    async def set_status(self, commit: str, status: Check) -> None:
        document = status_request(status)
        _parse(await self._http.post(f"{self._url}/statuses/{commit}", json=document, headers=self._headers))

    async def rerun(self, _run: int) -> Outcome:
        return Rejected("Gitea's API cannot rerun a check")

    async def merge(self, number: int, commit: str, method: str) -> Outcome:
        request = {"Do": method, "head_commit_id": commit}  # given GitHub's `sha`, Gitea would merge any head
        if method == "squash":  # Gitea's default message is only the title
            request["MergeMessageField"] = (await self._get(f"/pulls/{number}"))["body"]
        url = f"{self._url}/pulls/{number}/merge"
        response = await self._http.post(url, json=request, headers=self._headers, timeout=MERGE_SECONDS)
        if response.is_success:
            pull = await self.pull(number)
            return Applied(pull.merge_sha) if pull.state == "merged" else Unknown("Gitea has not recorded the merge")
        if response.is_server_error:
            return Unknown(_describe(response))
        if "try again later" in response.text:
            return Deferred("Gitea is still checking whether the pull request can be merged", RETRY_SECONDS)
        return Rejected(_describe(response))

    async def _commits_between(self, base: str, head: str) -> list[Any]:
        comparison = await self._get(f"/compare/{quote(base)}...{head}", files="false", verification="false")
        return comparison["commits"] or []

    async def _timeline(self, number: int) -> list[Any]:
        """Gitea filters each page after cutting it, so an empty page is not the end. Without `page`, it sends all."""
        return await self._get(f"/issues/{number}/timeline") or []

    async def _get(self, path: str, **query: str | int) -> Any:
        return _parse(await self._http.get(self._url + path, params=query, headers=self._headers))

    async def _get_all(self, path: str, key: str = "", **query: str) -> list[Any]:
        """Read until a page is empty, because some lists have no Link header, and the server may lower the limit."""
        items: list[Any] = []
        number = 1
        while True:
            document = await self._get(path, page=number, limit=PAGE_SIZE, **query)
            page = document[key] if key else document
            if not page:
                return items
            items += page
            number += 1


def _settle_skips(statuses: list[Any], history: list[Any]) -> list[Check]:
    """A skip leaves the check's last real result in force, and otherwise shares the state of its run."""
    results = {
        each["context"]: _parse_status(each)
        for each in sorted(history, key=lambda each: each["id"])
        if each["status"] not in ("skipped", "pending")
    }
    runs: dict[tuple[str, ...], list[Check]] = {}
    for status in statuses:
        check = _parse_status(status)
        if check.was_skipped and check.name in results and results[check.name].state == "failed":
            check = results[check.name]
        runs.setdefault(_run_of(status), []).append(check)
    checks = []
    for key, run in runs.items():
        state = worst_state(check.state for check in run if check.name != OWN_STATUS)
        if state == "passed":
            run[:] = [results.get(check.name, check) if check.was_skipped else check for check in run]
        # Gitea Actions announces a run's jobs when it creates the run. Elsewhere, only the latest statuses have a date.
        dated = history if len(key) > 1 else [each for each in statuses if each["status"] == "skipped"]
        created_at = min((timestamp(each["created_at"]) for each in dated if _run_of(each) == key), default=0)
        checks += [settle_skip(check, state) if check.was_skipped else check for check in join_run(run, created_at)]
    return checks


def _is_draft(title: str) -> bool:
    return title.lower().startswith(DRAFT_PREFIXES)


def _run_of(status: Any) -> tuple[str, ...]:
    """Only Gitea Actions names its runs. Another CI system's statuses are taken for one run."""
    return (account_of(status["creator"]), *ACTIONS_RUN.findall(status["target_url"]))


def _parse_status(status: Any) -> Check:
    state = CHECK_STATES.get(status["status"], "failed")
    is_skipped = status["status"] == "skipped"
    return Check(status["context"], state, status["description"], status["target_url"], was_skipped=is_skipped)


def _trace_pushes(entries: list[Any], commits: list[Any]) -> list[Push]:
    """Return no pushes if one builds on a push that is not recorded. Of two quick pushes, Gitea often drops one.

    A force-push deletes the earlier entries, and adds two: its new commits, and then its old and new heads.
    """
    parents = {commit["sha"]: {parent["sha"] for parent in commit["parents"]} for commit in commits}
    pushes = []
    recorded: set[str] = set()
    for entry, following in zip_longest(entries, entries[1:]):
        account = account_of(entry["user"])
        shas = entry["commit_ids"]
        if not shas or _lists_commits_of(entry, following):
            continue
        if entry["is_force_push"]:
            old_head, new_head = shas
            pushes.append(Push(account, new_head, replaced="" if old_head in recorded else old_head))
            recorded.add(new_head)
            continue
        recorded.update(shas)
        if any(each in parents and each not in recorded for sha in shas for each in parents.get(sha, ())):
            return []
        pushes.append(Push(account, shas[-1]))
    return pushes


def _lists_commits_of(entry: Any, force_push: Any) -> bool:
    if entry["is_force_push"] or force_push is None or not force_push["is_force_push"]:
        return False
    return entry["user"] == force_push["user"] and force_push["commit_ids"][-1] in entry["commit_ids"]


def _parse(response: httpx2.Response) -> Any:
    if response.status_code in (401, 403, 404):
        raise NotAuthorised(f"{response.url.path}: {_describe(response)}")
    if not response.is_success:
        raise ForgeUnavailable(_describe(response))
    return response.json()


def _describe(response: httpx2.Response) -> str:
    try:
        return f"{response.status_code}: {response.json()['message']}"
    except (ValueError, KeyError):  # a proxy's error page
        return f"{response.status_code}: {response.reason_phrase}"
