"""Implements `Forge` for Gitea."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

import httpx

from rmctl.controllers.providers.forge import (
    Branch,
    Check,
    CheckResults,
    CheckState,
    ForgeUnavailable,
    NotAuthorised,
    Outcome,
    Pull,
    Push,
    Retargeting,
    Review,
    account_of,
    status_request,
)
from rmctl.resources.instants import timestamp
from rmctl.resources.records.effect import Applied, Deferred, Rejected, Unknown

CHECK_STATES: Mapping[str, CheckState] = {"success": "passed", "skipped": "passed", "pending": "pending"}
PAGE_SIZE = 50
MERGE_SECONDS = 120.0
RETRY_SECONDS = 2.0


class GiteaForge:
    def __init__(self, http: httpx.AsyncClient, site: str, repository: str, token: str) -> None:
        self._http = http
        self._headers = {"authorization": f"token {token}"}
        self._api = f"{site}/api/v1"
        self._url = f"{self._api}/repos/{repository}"

    async def account(self) -> str:
        return account_of(_parse(await self._http.get(f"{self._api}/user", headers=self._headers)))

    async def open_pulls(self) -> list[Pull]:
        return [Pull.from_document(pull) for pull in await self._get_all("/pulls", state="open", sort="oldest")]

    async def pull(self, number: int) -> Pull:
        return Pull.from_document(await self._get(f"/pulls/{number}"))

    async def branch(self, name: str) -> Branch:
        document = await self._get(f"/branches/{quote(name)}")
        required = document["status_check_contexts"] if document["enable_status_check"] else None
        return Branch(document["commit"]["id"], tuple(required or ()))

    async def is_behind(self, commit: str, base: str) -> bool:
        return bool(await self._commits_between(commit, base))

    async def checks(self, commit: str) -> CheckResults:
        """The response's own `state` covers only one page, so it is ignored."""
        checks = [
            Check(each["context"], CHECK_STATES.get(each["status"], "failed"), each["description"], each["target_url"])
            for each in await self._get_all(f"/commits/{commit}/status", "statuses")
        ]
        return CheckResults(checks)

    async def log(self, _check: Check) -> bytes:
        return b""

    async def reviews(self, number: int) -> list[Review]:
        latest = {
            account_of(review["user"]): review
            for review in await self._get_all(f"/pulls/{number}/reviews")
            if review["state"] in ("APPROVED", "REQUEST_CHANGES")
        }
        # `official` outlives its author's access, and only an administrator may read another account's permission.
        writers = set(map(account_of, await self._get("/assignees")))
        reviews = []
        for author, review in latest.items():
            approves = review["state"] == "APPROVED"
            if author in writers and not review["dismissed"] and (review["official"] or not approves):
                reviews.append(
                    Review(review["id"], author, approves, review["commit_id"], timestamp(review["submitted_at"]))
                )
        return reviews

    async def pushes(self, pull: Pull) -> list[Push]:
        """Gitea credits whoever opens a pull request with the pushes before that."""
        events = await self._timeline(pull.number)
        if any(event["type"] == "change_target_branch" for event in events):  # that rewrites the record
            return []
        entries = [{**json.loads(each["body"]), "user": each["user"]} for each in events if each["type"] == "pull_push"]
        entries = [entry for entry in entries if entry["commit_ids"]]
        if _has_gap(entries, await self._commits_between(pull.base, pull.head)):
            return []
        return [Push(account_of(entry["user"]), entry["commit_ids"][-1]) for entry in entries]

    async def retargetings(self, number: int) -> list[Retargeting]:
        events = await self._timeline(number)
        return [Retargeting(timestamp(each["created_at"])) for each in events if each["type"] == "change_target_branch"]

    async def set_status(self, commit: str, status: Check) -> None:
        document = status_request(status)
        _parse(await self._http.post(f"{self._url}/statuses/{commit}", json=document, headers=self._headers))

    async def rerun(self, _run: int) -> Outcome:
        return Rejected("Gitea's API cannot rerun a check")

    async def merge(self, number: int, commit: str, method: str) -> Outcome:
        request = {"Do": method, "head_commit_id": commit}  # given GitHub's `sha`, Gitea would merge any head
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


def _has_gap(entries: list[Any], commits: list[Any]) -> bool:
    """Return True if a recorded push builds on one that is not recorded. Of two quick pushes, Gitea often drops one."""
    parents = {commit["sha"]: {parent["sha"] for parent in commit["parents"]} for commit in commits}
    recorded = set()
    built_on = set()
    for entry in entries:
        if entry["is_force_push"]:
            old_head, new_head = entry["commit_ids"]
            recorded.add(new_head)
            built_on.add(old_head)
        else:
            recorded.update(entry["commit_ids"])
            built_on.update(each for sha in entry["commit_ids"] for each in parents.get(sha, ()) if each in parents)
    return not built_on <= recorded


def _parse(response: httpx.Response) -> Any:
    if response.status_code in (401, 403, 404):
        raise NotAuthorised(f"{response.url.path}: {_describe(response)}")
    if not response.is_success:
        raise ForgeUnavailable(_describe(response))
    return response.json()


def _describe(response: httpx.Response) -> str:
    try:
        return f"{response.status_code}: {response.json()['message']}"
    except (ValueError, KeyError):  # a proxy's error page
        return f"{response.status_code}: {response.reason_phrase}"
