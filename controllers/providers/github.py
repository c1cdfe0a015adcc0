"""A GitHub client for pull requests: reads their state, and merges them at an approved head commit."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote, urljoin, urlsplit

import anyio
import gidgethub
import httpx
from gidgethub.httpx import GitHubAPI

from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.durations import format_duration
from rmctl.resources.records.effect import Absent, Applied, Deferred, Rejected, Unknown

API = "https://api.github.com"
CONNECT_SECONDS, READ_SECONDS = 5.0, 20.0
DEADLINE_SECONDS = 60.0
"""The timeout for a whole request. httpx timeouts apply per read, so a slowly trickling response never hits them."""
MIN_WAIT_SECONDS, DEFAULT_WAIT_SECONDS, MAX_WAIT_SECONDS = 1.0, 60.0, 3600.0
REDIRECTS = (301, 302, 307, 308)
RATE_LIMIT_PHRASES = (b"rate limit", b"abuse detection")
PASSING_CONCLUSIONS = frozenset({"success", "neutral", "skipped"})
STATUS_OUTCOMES = {"success": "passed", "pending": "pending"}
FORBIDDEN_STATES = {
    "blocked": "the base branch's protection rules are not met",
    "behind": "the base branch's protection rules require an up-to-date branch",
    "draft": "the pull request is a draft",
}
"""The values of `mergeable_state` in which GitHub forbids a merge, but may accept one from an administrator."""
MERGE_QUEUE_QUERY = """query($owner: String!, $name: String!, $number: Int!) {
  repository(owner: $owner, name: $name) { pullRequest(number: $number) { isMergeQueueEnabled } }
}"""
DECISIVE_REVIEW_STATES = ("APPROVED", "CHANGES_REQUESTED", "DISMISSED")
"""Review states that supersede the reviewer's previous review. A comment does not."""
_response_cache: dict[str, Any] = {}
"""Caches responses and their ETags by URL, so that unchanged resources do not count against the rate limit."""


class RateLimited(Exception):
    """The rate limit was exceeded. Retry in `after` seconds."""

    def __init__(self, after: float) -> None:
        super().__init__(f"GitHub rate limit exceeded; retrying in {after:.0f} s")
        self.after = after


class NotAuthorised(Exception):
    """The credentials do not allow this request."""


@dataclass(frozen=True)
class PullRequest:
    """A pull request's state. `mergeable` is None while GitHub is still computing it."""

    head_sha: str
    merged: bool
    merge_sha: str
    closed: bool
    mergeable: bool | None
    behind: bool = False
    """True if the base branch's rules require the branch to be updated."""


@dataclass(frozen=True)
class Checks:
    """Check names, grouped by outcome."""

    passed: tuple[str, ...] = ()
    failed: tuple[str, ...] = ()
    pending: tuple[str, ...] = ()


class GitHubClient(GitHubAPI):
    """An API client that detects all kinds of rate limits, and follows redirects for renamed repositories."""

    deadline_seconds = DEADLINE_SECONDS

    async def _request(
        self, method: str, url: str, headers: Mapping[str, str], body: bytes = b""
    ) -> tuple[int, Mapping[str, str], bytes]:
        try:
            with anyio.fail_after(self.deadline_seconds):
                status, response_headers, content = await super()._request(method, url, headers, body)
                target = urljoin(url, str(response_headers.get("location", "")))
                if status in REDIRECTS and urlsplit(target)[:2] == urlsplit(url)[:2]:
                    status, response_headers, content = await super()._request(method, target, headers, body)
        except TimeoutError:
            raise httpx.ReadTimeout(f"no complete response within {format_duration(self.deadline_seconds)}") from None
        text = content.lower()
        is_limit_named = "retry-after" in response_headers or any(phrase in text for phrase in RATE_LIMIT_PHRASES)
        if status == 429 or (
            status == 403 and (is_limit_named or response_headers.get("x-ratelimit-remaining") == "0")
        ):
            raise RateLimited(_seconds_to_wait(response_headers))
        return status, response_headers, content


def _seconds_to_wait(headers: Mapping[str, str]) -> float:
    after, reset = (str(headers.get(name, "")) for name in ("retry-after", "x-ratelimit-reset"))
    if after.isdecimal():
        seconds = float(after)
    elif headers.get("x-ratelimit-remaining") == "0" and reset.isdecimal():
        seconds = float(reset) - Threads().now()
    else:
        seconds = DEFAULT_WAIT_SECONDS
    return min(max(seconds, MIN_WAIT_SECONDS), MAX_WAIT_SECONDS)


def _outcome(check_run: Mapping[str, Any]) -> str:
    if check_run["status"] != "completed":
        return "pending"
    return "passed" if check_run["conclusion"] in PASSING_CONCLUSIONS else "failed"


class GitHub:
    """The API yielded by `connected`. Methods raise RateLimited, NotAuthorised, or the underlying client's errors."""

    def __init__(self, api: GitHubAPI) -> None:
        self._api = api

    async def pull_request(self, repository: str, number: int) -> PullRequest:
        document = await self._get(f"/repos/{repository}/pulls/{number}")
        return PullRequest(
            head_sha=str(document["head"]["sha"]),
            merged=bool(document["merged"]),
            merge_sha=str(document.get("merge_commit_sha") or ""),
            closed=document["state"] == "closed",
            mergeable=document.get("mergeable"),
            behind=document.get("mergeable_state") == "behind",
        )

    async def checks(self, repository: str, sha: str, required: Sequence[str] | None = None) -> Checks:
        """Return a commit's check runs and statuses, or only those in `required`. A missing one counts as pending.

        Different apps and workflows can report checks with the same name, in which case the worst state wins.
        """
        reported = [(str(run["name"]), _outcome(run)) for run in await self._check_runs(repository, sha)]
        with suppress(NotAuthorised):  # an app needs a separate permission for a private repository's statuses
            statuses = self._paginate(f"/repos/{repository}/commits/{sha}/status", "statuses")
            reported += [
                (status["context"], STATUS_OUTCOMES.get(status["state"], "failed")) async for status in statuses
            ]
        states: dict[str, set[str]] = {name: set() for name in required or ()}
        for name, state in reported:
            if required is None or name in required:
                states.setdefault(name, set()).add(state)
        failed = {name for name, outcomes in states.items() if "failed" in outcomes}
        passed = {name for name, outcomes in states.items() if outcomes == {"passed"}}
        return Checks(
            passed=tuple(sorted(passed)),
            failed=tuple(sorted(failed)),
            pending=tuple(sorted(set(states) - failed - passed)),
        )

    async def failed_runs(self, repository: str, sha: str) -> list[int]:
        """Return the ids of the commit's failed check runs."""
        return [int(run["id"]) for run in await self._check_runs(repository, sha) if _outcome(run) == "failed"]

    async def _check_runs(self, repository: str, sha: str) -> list[Any]:
        """Return the commit's check runs, except those that a later run of the same workflow and event has repeated."""
        checks = [run async for run in self._paginate(f"/repos/{repository}/commits/{sha}/check-runs", "check_runs")]
        if len({check["name"] for check in checks}) == len(checks):
            return checks
        runs: dict[int | None, Any] = {}
        with suppress(NotAuthorised):  # without access to Actions, every check counts
            listed = self._paginate(f"/repos/{repository}/actions/runs", "workflow_runs", f"&head_sha={sha}")
            runs = {run["check_suite_id"]: run async for run in listed}
        attempts: dict[object, dict[int, list[Any]]] = {}
        for check in checks:
            run = runs.get((check.get("check_suite") or {}).get("id"))
            key = run and (check["name"], run["workflow_id"], run["event"])
            attempts.setdefault(key, {}).setdefault(run["id"] if run else 0, []).append(check)
        return [check for by_run in attempts.values() for check in by_run[max(by_run)]]

    async def rerun(self, repository: str, check_run: int) -> None:
        """Rerun a failed check. For a GitHub Actions job, this reruns all failed jobs in its workflow run.

        A job has the same id as its check. Rerunning another app's check requires a GitHub App token.
        """
        job = await self._find(f"/repos/{repository}/actions/jobs/{check_run}")
        if job is None:
            await self._post(f"/repos/{repository}/check-runs/{check_run}/rerequest")
            return
        workflow_run = f"/repos/{repository}/actions/runs/{job['run_id']}"
        if (await self._get(workflow_run))["status"] == "completed":
            await self._post(f"{workflow_run}/rerun-failed-jobs")

    async def approvals(self, repository: str, number: int, sha: str) -> int:
        """Return the number of approvals for this exact commit, or 0 if any reviewer is requesting changes.

        Only each reviewer's latest review counts, and only if the reviewer has write access to the repository.
        """
        latest: dict[str, Any] = {}
        async for review in self._paginate(f"/repos/{repository}/pulls/{number}/reviews", None):
            if review["state"] in DECISIVE_REVIEW_STATES and review["user"] is not None:
                latest[str(review["user"]["login"])] = review
        approved = 0
        for login, review in latest.items():
            blocks = review["state"] == "CHANGES_REQUESTED"
            approves = review["state"] == "APPROVED" and review["commit_id"] == sha
            if (blocks or approves) and await self._may_write(repository, login):
                if blocks:
                    return 0
                approved += 1
        return approved

    async def _may_write(self, repository: str, login: str) -> bool:
        """Return True if the account has write access. Non-user accounts, such as apps, never do."""
        document = await self._find(f"/repos/{repository}/collaborators/{quote(login)}/permission")
        return document is not None and document["permission"] in ("admin", "write")

    async def observe_merge(self, repository: str, number: int) -> Applied | Absent | Unknown:
        try:
            pull = await self.pull_request(repository, number)
        except RateLimited as limit:
            return Unknown(str(limit))
        return Applied(pull.merge_sha) if pull.merged else Absent()

    async def find_merge_blocker(self, repository: str, number: int) -> Rejected | Deferred | None:
        """Return why the base branch's rules forbid a direct merge. GitHub does not enforce them on administrators."""
        document = await self._get(f"/repos/{repository}/pulls/{number}")
        state = document.get("mergeable_state")
        if document["state"] == "closed":
            return None
        if state == "unknown":
            return Deferred("GitHub is still checking whether the pull request can be merged", MIN_WAIT_SECONDS * 5)
        if state in FORBIDDEN_STATES:
            return Rejected(FORBIDDEN_STATES[state], "BranchProtected")
        if await self._has_merge_queue(repository, number):
            return Rejected(
                "the base branch has a merge queue: enqueue the pull request on GitHub", "MergeQueueRequired"
            )
        return None

    async def _has_merge_queue(self, repository: str, number: int) -> bool:
        """Ask the GraphQL API, because the REST API reports only the queues that rulesets define."""
        owner, _, name = repository.partition("/")
        query = {"query": MERGE_QUEUE_QUERY, "variables": {"owner": owner, "name": name, "number": number}}
        url = f"{self._api.base_url.rstrip('/').removesuffix('/v3')}/graphql"
        with suppress(NotAuthorised), _translate_errors():
            match await self._api.post(url, data=query):
                case {"data": {"repository": {"pullRequest": {"isMergeQueueEnabled": True}}}}:
                    return True
        return False

    async def merge(
        self, repository: str, number: int, sha: str, method: str, *, bypass_protection: bool = False
    ) -> Applied | Rejected | Deferred | Unknown:
        """Merge the pull request if the base branch's rules allow it. GitHub rejects any head other than `sha`."""
        try:
            if not bypass_protection and (blocker := await self.find_merge_blocker(repository, number)):
                return blocker
            with _translate_errors():
                response = await self._api.put(
                    f"/repos/{repository}/pulls/{number}/merge", data={"sha": sha, "merge_method": method}
                )
        except RateLimited as limit:
            return Deferred(str(limit), limit.after)
        except NotAuthorised as error:
            return Rejected(str(error), "NotAuthorised")
        except gidgethub.GitHubBroken as error:
            return Unknown(f"GitHub responded with {error}")
        except gidgethub.BadRequest as error:
            code = "HeadChanged" if error.status_code == 409 else "MergeRejected"
            return Rejected(f"{int(error.status_code)}: {error}", code)  # callers match GitHub's status and text
        except httpx.ConnectError as error:
            return Deferred(f"cannot reach GitHub: {error}", MIN_WAIT_SECONDS * 10)
        except httpx.HTTPError as error:
            return Unknown(f"{type(error).__name__}: {error}")
        return Applied(str(response["sha"]))

    async def _get(self, path: str) -> Any:
        with _translate_errors():
            return await self._api.getitem(path)

    async def _post(self, path: str) -> None:
        with _translate_errors():
            await self._api.post(path, data={})

    async def _find(self, path: str) -> Any:
        """Return the response, or None if GitHub responds with 404."""
        with _translate_errors():
            try:
                return await self._api.getitem(path)
            except gidgethub.BadRequest as error:
                if error.status_code != 404:
                    raise
                return None

    async def _paginate(self, path: str, key: str | None, query: str = "") -> AsyncIterator[Any]:
        with _translate_errors():
            async for item in self._api.getiter(f"{path}?per_page=100{query}", iterable_key=key or "items"):
                yield item


class _translate_errors:  # noqa: N801  used like a function
    """Translates authorization failures from the client into NotAuthorised."""

    def __enter__(self) -> None:
        return None

    def __exit__(self, _kind: Any, error: BaseException | None, _trace: Any) -> None:
        match error:
            case gidgethub.BadRequest(status_code=401 | 403 | 404):
                raise NotAuthorised(f"{int(error.status_code)}: {error}") from error
            case _:
                return


def site(api: str) -> str:
    """Return the Git base URL for an API URL, by dropping the path and the `api.` prefix."""
    parts = urlsplit(api)
    return f"{parts.scheme}://{parts.netloc.removeprefix('api.')}"


@asynccontextmanager
async def connected(
    token: str | None, api: str = API, deadline_seconds: float = DEADLINE_SECONDS
) -> AsyncIterator[GitHub]:
    """Open a client for the duration of one reconcile, with the environment's proxy and CA certificates."""
    timeout = httpx.Timeout(READ_SECONDS, connect=CONNECT_SECONDS)
    try:
        client = httpx.AsyncClient(timeout=timeout, follow_redirects=False)
    except OSError as error:
        path = os.environ.get("SSL_CERT_FILE")
        raise ValueError(f'SSL_CERT_FILE: cannot load "{path}" ({error.strerror}): expected a PEM file') from None
    except (ValueError, ImportError, httpx.InvalidURL):  # their messages may quote the proxy's password
        raise ValueError("HTTPS_PROXY, HTTP_PROXY or ALL_PROXY is invalid: expected http[s]://HOST:PORT") from None
    async with client:
        github = GitHubClient(client, "rmctl", oauth_token=token, cache=_response_cache, base_url=api)
        github.deadline_seconds = deadline_seconds
        yield GitHub(github)
