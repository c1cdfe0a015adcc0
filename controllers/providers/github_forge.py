"""Implements `Forge` for GitHub and GitHub Enterprise, with a token or as a GitHub App."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote

import gidgethub
import httpx2
from gidgethub.apps import get_jwt

from rmctl.controllers.providers.forge import (
    Branch,
    BranchRules,
    Check,
    CheckResults,
    Comment,
    ForgeUnavailable,
    NotAuthorised,
    Outcome,
    Pull,
    Push,
    RateLimited,
    Retargeting,
    Review,
    account_of,
    status_request,
)
from rmctl.controllers.providers.github import GitHub, RestApi, api_client, translate_errors
from rmctl.controllers.providers.github_rules import PROTECTION_QUERY, describe_rules
from rmctl.resources.records.effect import Applied, Deferred, Rejected

MAX_LOG_BYTES = 1024 * 1024
ApiError = gidgethub.GitHubException


@dataclass(frozen=True)
class AppKey:
    app_id: str
    private_key: str = field(repr=False)


class GitHubForge:
    def __init__(self, http: httpx2.AsyncClient, site: str, repository: str, token: str) -> None:
        client = api_client(http, api_of(site), token)
        self._http = http
        self._client = client
        self._github = GitHub(client)
        self._api = RestApi(client)
        self._repository = repository
        self._path = f"/repos/{repository}"

    async def account(self) -> str:
        return account_of(await self._api.get("/user"))

    async def open_pulls(self) -> list[Pull]:
        documents = await self._api.get_all(f"{self._path}/pulls", state="open", direction="asc")
        return [Pull.from_document(document) for document in documents]

    async def pull(self, number: int) -> Pull:
        return Pull.from_document(await self._api.get(f"{self._path}/pulls/{number}"))

    async def branch(self, name: str) -> Branch:
        document = await self._api.get(f"{self._path}/branches/{quote(name)}")
        required = list(document["protection"].get("required_status_checks", {}).get("contexts", ()))
        for rule in await self._github.branch_rules(self._repository, name):
            if rule["type"] == "required_status_checks":
                checks = rule.get("parameters", {}).get("required_status_checks", ())
                required += [check["context"] for check in checks]
        return Branch(document["commit"]["sha"], tuple(required))

    async def rules(self, branch: str, merge_method: str) -> BranchRules:
        rules = await self._github.branch_rules(self._repository, branch)
        return describe_rules(rules, await self._classic_protection(branch), merge_method)

    async def _classic_protection(self, branch: str) -> dict[str, Any]:
        with suppress(NotAuthorised):
            match await self._api.query(PROTECTION_QUERY, self._repository, ref=f"refs/heads/{branch}"):
                case {"data": {"repository": {"ref": {"refUpdateRule": dict(protection)}}}}:
                    return protection
                case {"errors": [error, *_]} if error.get("type") != "FORBIDDEN":
                    raise ForgeUnavailable(f"cannot read the protection of {branch}: {error['message']}")
        return {}

    async def is_behind(self, commit: str, base: str) -> bool:
        return bool((await self._compare(base, commit))["behind_by"])

    async def merge_base(self, pull: Pull, base: str) -> str:
        return str((await self._compare(base, pull.head))["merge_base_commit"]["sha"])

    async def _compare(self, base: str, commit: str) -> Any:
        return await self._api.get(f"{self._path}/compare/{base}...{commit}?per_page=1")

    async def checks(self, commit: str) -> CheckResults:
        results = await self._github.check_results(self._repository, commit)
        if results.is_partial:
            raise NotAuthorised("the token needs access to Actions and Commit statuses")
        return results

    async def log(self, check: Check) -> bytes:
        if check.run is None:
            return b""
        url = f"{self._client.base_url}{self._path}/actions/jobs/{check.job}/logs"
        headers = {"authorization": f"token {self._client.oauth_token}"}  # httpx2 drops it when the host changes
        tail = b""
        async with self._http.stream("GET", url, headers=headers, follow_redirects=True) as response:
            if response.is_success:  # logs expire
                async for chunk in response.aiter_bytes(MAX_LOG_BYTES):
                    tail = (tail + chunk)[-MAX_LOG_BYTES:]
        return tail

    async def reviews(self, number: int) -> list[Review]:
        return await self._github.reviews(self._repository, number)

    async def pushes(self, pull: Pull) -> list[Push]:
        newest_first = await self._api.get_all(f"{self._path}/activity", ref=f"refs/heads/{pull.branch}")
        pushes: list[Push] = []
        expected_head = None
        for entry in newest_first:
            if expected_head not in (None, entry["after"]):
                break
            pushes.insert(0, Push(account_of(entry["actor"]), entry["after"]))
            if entry["activity_type"] == "branch_creation":
                return pushes
            expected_head = entry["before"]
        return []

    async def retargetings(self, number: int) -> list[Retargeting]:
        return await self._github.retargetings(self._repository, number)

    async def ready_at(self, number: int) -> float:
        return await self._github.ready_at(self._repository, number)

    async def changed_files(self, number: int) -> list[str]:
        return [each["filename"] for each in await self._api.get_all(f"{self._path}/pulls/{number}/files")]

    async def comments(self, number: int) -> list[Comment]:
        reviews = await self._api.get_all(f"{self._path}/pulls/{number}/reviews")
        documents = [
            *await self._api.get_all(f"{self._path}/issues/{number}/comments"),
            *(review for review in reviews if review.get("submitted_at")),
            *await self._api.get_all(f"{self._path}/pulls/{number}/comments"),
        ]
        return [Comment.from_document(each, each.get("line")) for each in documents]

    async def writers(self, _number: int, accounts: Iterable[str]) -> set[str]:
        return {account for account in accounts if await self._github.may_write(self._repository, account)}

    async def comment(self, number: int, body: str) -> Outcome:
        try:
            posted = await self._api.post(f"{self._path}/issues/{number}/comments", {"body": body})
        except RateLimited as limit:
            return Deferred(str(limit), limit.after)
        except (NotAuthorised, gidgethub.BadRequest) as error:
            return Rejected(str(error))
        return Applied(posted["html_url"])

    async def set_status(self, commit: str, status: Check) -> None:
        document = status_request(status)
        await self._api.post(f"{self._path}/statuses/{commit}", document)

    async def rerun(self, run: int) -> Outcome:
        path = f"{self._path}/actions/runs/{run}"
        try:
            if (await self._api.get(path))["status"] != "completed":
                return Rejected("the workflow is already running")
            await self._api.post(f"{path}/rerun-failed-jobs", {})
        except RateLimited as limit:
            return Deferred(str(limit), limit.after)
        except (NotAuthorised, gidgethub.BadRequest) as error:
            return Rejected(str(error))
        return Applied("")

    async def merge(self, number: int, commit: str, method: str) -> Outcome:
        return await self._github.merge(self._repository, number, commit, method)


async def log_in_as_app(http: httpx2.AsyncClient, site: str, repository: str, key: AppKey) -> tuple[str, str]:
    """Return the app's account, and a new token that is valid for this repository, for an hour."""
    try:
        jwt = get_jwt(app_id=key.app_id, private_key=key.private_key)
    except Exception:  # noqa: BLE001  the type depends on the versions of two indirect dependencies
        raise NotAuthorised("privateKey is not an RSA private key in PEM format") from None
    client = api_client(http, api_of(site), None)
    with translate_errors():
        app = await client.getitem("/app", jwt=jwt)
        installation = await client.getitem(f"/repos/{repository}/installation", jwt=jwt)
        scope = {"repositories": [repository.partition("/")[2]]}
        minted = await client.post(f"/app/installations/{installation['id']}/access_tokens", data=scope, jwt=jwt)
    slug = app.get("slug") or app["html_url"].rpartition("/")[2]
    return f"{slug}[bot]", minted["token"]


def api_of(site: str) -> str:
    """Enterprise Server has its API under a path, and GitHub's own hosts have a subdomain for it."""
    if site == "https://github.com" or site.endswith(".ghe.com"):
        return site.replace("://", "://api.", 1)
    return f"{site}/api/v3"
