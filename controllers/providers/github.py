"""A GitHub client for pull requests: reads their state, and merges them at an approved head commit."""

from __future__ import annotations

import os
import ssl
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache
from typing import Any
from urllib.parse import quote, urlencode, urljoin, urlsplit

import anyio
import gidgethub
import httpx2
from gidgethub.httpx import GitHubAPI

from rmctl.controllers.providers.forge import (
    Check,
    CheckResults,
    CheckState,
    Evidence,
    NotAuthorised,
    RateLimited,
    Retargeting,
    Review,
    account_of,
)
from rmctl.controllers.providers.github_checks import current_checks, unpassed_runs
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import timestamp
from rmctl.resources.records.effect import Absent, Applied, Deferred, Rejected, Unknown

API = "https://api.github.com"
API_VERSION = "2022-11-28"
CONNECT_SECONDS, READ_SECONDS = 5.0, 20.0
DEADLINE_SECONDS = 60.0
"""The timeout for a whole request. httpx2 timeouts apply per read, so a slowly trickling response never hits them."""
MIN_WAIT_SECONDS, DEFAULT_WAIT_SECONDS, MAX_WAIT_SECONDS = 1.0, 60.0, 3600.0
REDIRECTS = (301, 302, 307, 308)
RATE_LIMIT_PHRASES = (b"rate limit", b"abuse detection")
STATUS_OUTCOMES: Mapping[str, CheckState] = {"success": "passed", "pending": "pending"}
FORBIDDEN_STATES = {
    "blocked": "the base branch's protection rules are not met",
    "behind": "the base branch's protection rules require an up-to-date branch",
}
"""The values of `mergeable_state` in which GitHub forbids a merge, but may accept one from an administrator."""
MERGE_QUEUE_QUERY = """query($owner: String!, $name: String!, $number: Int!) {
  repository(owner: $owner, name: $name) { pullRequest(number: $number) { isMergeQueueEnabled } }
}"""
DECISIVE_REVIEW_STATES = ("APPROVED", "CHANGES_REQUESTED", "DISMISSED")
"""Review states that supersede the reviewer's previous review. A comment does not."""
AUTOMATIC_RETARGETING = "automatic_base_change_succeeded"
MAX_CACHED_RESPONSES = 4000
_response_cache: dict[str, Any] = {}
"""Caches responses and their ETags by URL, so that unchanged resources do not count against the rate limit."""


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
    base: str = field(default="", compare=False)
    draft: bool = field(default=False, compare=False)
    may_be_unstable: bool = field(default=False, compare=False)
    """True unless GitHub has ruled out that an optional check is failing or pending."""
    updated_at: float = field(default=0.0, compare=False)


@dataclass(frozen=True)
class Checks:
    """Check names, grouped by outcome."""

    passed: tuple[str, ...] = ()
    failed: tuple[str, ...] = ()
    pending: tuple[str, ...] = ()
    missing: tuple[str, ...] = field(default=(), compare=False)
    """The pending checks that do not exist yet."""
    unfinished_runs: tuple[str, ...] = field(default=(), compare=False)
    """The workflows that must finish before their failed checks can be rerun."""
    is_partial: bool = field(default=False, compare=False)
    """True if the token may not read commit statuses or workflow runs."""
    evidence: Evidence = field(default_factory=Evidence, compare=False)
    """Which of the passed checks were only skipped."""


class GitHubClient(GitHubAPI):
    """An API client that detects all kinds of rate limits, and follows redirects for renamed repositories."""

    deadline_seconds = DEADLINE_SECONDS

    async def _request(
        self, method: str, url: str, headers: Mapping[str, str], body: bytes = b""
    ) -> tuple[int, Mapping[str, str], bytes]:
        headers = {**headers, "x-github-api-version": API_VERSION}
        try:
            with anyio.fail_after(self.deadline_seconds):
                status, response_headers, content = await super()._request(method, url, headers, body)
                target = urljoin(url, str(response_headers.get("location", "")))
                if status in REDIRECTS and urlsplit(target)[:2] == urlsplit(url)[:2]:
                    status, response_headers, content = await super()._request(method, target, headers, body)
        except TimeoutError:
            raise httpx2.ReadTimeout(f"no complete response within {format_duration(self.deadline_seconds)}") from None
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


class RestApi:
    """Sends requests, and raises NotAuthorised if GitHub refuses one."""

    def __init__(self, client: GitHubAPI) -> None:
        self._client = client

    async def get(self, path: str) -> Any:
        with translate_errors():
            return await self._client.getitem(path)

    async def find(self, path: str) -> Any:
        """Return the response, or None if GitHub responds with 404."""
        with translate_errors():
            try:
                return await self._client.getitem(path)
            except gidgethub.BadRequest as error:
                if error.status_code != 404:
                    raise
                return None

    async def get_all(self, path: str, key: str = "items", **query: str) -> list[Any]:
        url = f"{path}?{urlencode({'per_page': 100, **query})}"
        with translate_errors():
            return [item async for item in self._client.getiter(url, iterable_key=key)]

    async def post(self, path: str, document: Mapping[str, Any]) -> Any:
        with translate_errors():
            return await self._client.post(path, data=document)

    async def query(self, text: str, repository: str, **variables: object) -> Any:
        """Return the response to a GraphQL query, which has `data`, `errors` or both."""
        owner, _, name = repository.partition("/")
        url = f"{self._client.base_url.rstrip('/').removesuffix('/v3')}/graphql"
        return await self.post(url, {"query": text, "variables": {"owner": owner, "name": name, **variables}})


class GitHub:
    """The API yielded by `connected`. Methods raise RateLimited, NotAuthorised, or the underlying client's errors."""

    def __init__(self, api: GitHubAPI) -> None:
        self._api = api
        self._rest = RestApi(api)

    async def pull_request(self, repository: str, number: int) -> PullRequest:
        document = await self._rest.get(f"/repos/{repository}/pulls/{number}")
        return PullRequest(
            head_sha=str(document["head"]["sha"]),
            merged=bool(document["merged"]),
            merge_sha=str(document.get("merge_commit_sha") or ""),
            closed=document["state"] == "closed",
            mergeable=document.get("mergeable"),
            behind=document.get("mergeable_state") == "behind",
            base=document["base"]["ref"],
            draft=bool(document.get("draft")),
            may_be_unstable=document.get("mergeable_state") in ("unstable", "unknown"),
            updated_at=timestamp(document["updated_at"]),
        )

    async def checks(
        self, repository: str, sha: str, required: Sequence[str] | None = None, *, number: int | None = None
    ) -> Checks:
        """Return a commit's check runs and statuses, or only those in `required`. A missing one counts as pending.

        Different apps and workflows can report checks with the same name, in which case the worst state wins. A
        workflow run that has not listed all of its jobs is pending too, with `required` only if it is a rerun.
        With a pull request's `number`, the evidence also shows which checks were skipped while that was a draft.
        """
        results = await self.check_results(repository, sha)
        relevant = [check for check in results.checks if required is None or check.name in required]
        states: dict[str, set[str]] = {name: set() for name in required or ()}
        for check in relevant:
            states.setdefault(check.name, set()).add(check.state)
        accounted_for = {check.run for check in relevant if check.state != "passed"}
        for run in set(results.runs) - accounted_for:
            if required is None or (required and run.is_rerunning):
                states[run.description] = {"pending"}
        failed_runs = {check.run for check in relevant if check.run and check.state == "failed"}
        failed = {name for name, outcomes in states.items() if "failed" in outcomes}
        passed = {name for name, outcomes in states.items() if outcomes == {"passed"}}
        has_skips = any(check.was_skipped for check in relevant)
        ready_at = await self.ready_at(repository, number) if number and has_skips else 0.0
        return Checks(
            passed=tuple(sorted(passed)),
            failed=tuple(sorted(failed)),
            pending=tuple(sorted(set(states) - failed - passed)),
            missing=tuple(sorted(name for name, outcomes in states.items() if not outcomes)),
            unfinished_runs=tuple(sorted(run.description for run in failed_runs if not run.is_finished)),
            is_partial=results.is_partial,
            evidence=Evidence.of((check for check in relevant if check.name in passed), ready_at),
        )

    async def failed_runs(self, repository: str, sha: str) -> list[int]:
        """Return the ids of the commit's failed check runs."""
        results = await self.check_results(repository, sha)
        return [check.job for check in results.checks if check.state == "failed" and check.job is not None]

    async def check_results(self, repository: str, sha: str) -> CheckResults:
        commit = f"/repos/{repository}/commits/{sha}"
        runs = statuses = None  # an app needs a separate permission for each
        with suppress(NotAuthorised):
            runs = await self._rest.get_all(f"/repos/{repository}/actions/runs", "workflow_runs", head_sha=sha)
        with suppress(NotAuthorised):
            statuses = await self._rest.get_all(f"{commit}/status", "statuses")
        check_runs = await self._rest.get_all(f"{commit}/check-runs", "check_runs")
        return CheckResults(
            checks=[*current_checks(check_runs, runs or ()), *map(_parse_status, statuses or ())],
            runs=unpassed_runs(runs or ()),
            is_partial=runs is None or statuses is None,
        )

    async def rerun(self, repository: str, check_run: int) -> None:
        """Rerun all failed jobs in a check's workflow run, if that has finished. A job has the same id as its check.

        Does nothing for another app's check, which only that app may rerun.
        """
        job = await self._rest.find(f"/repos/{repository}/actions/jobs/{check_run}")
        if job is None:
            return
        workflow_run = f"/repos/{repository}/actions/runs/{job['run_id']}"
        if (await self._rest.get(workflow_run))["status"] == "completed":
            await self._rest.post(f"{workflow_run}/rerun-failed-jobs", {})

    async def approvals(self, repository: str, number: int, sha: str) -> int:
        """Return the number of approvals that GitHub lists for this commit, or 0 if a reviewer requests changes."""
        reviews = await self.reviews(repository, number)
        if not all(review.approves for review in reviews):
            return 0
        return sum(review.commit == sha for review in reviews)

    async def reviews(self, repository: str, number: int) -> list[Review]:
        """Return the latest review of each reviewer with write access, unless it was dismissed."""
        latest = {
            account_of(review["user"]): review
            for review in await self._rest.get_all(f"/repos/{repository}/pulls/{number}/reviews")
            if review["state"] in DECISIVE_REVIEW_STATES and review["user"] is not None
        }
        return [
            Review(
                each["id"],
                author,
                each["state"] == "APPROVED",
                each["commit_id"] or "",
                timestamp(each["submitted_at"]),
            )
            for author, each in latest.items()
            if each["state"] != "DISMISSED" and await self.may_write(repository, author)
        ]

    async def may_write(self, repository: str, login: str) -> bool:
        """Return True if the account has write access. Non-user accounts, such as apps, never do."""
        document = await self._rest.find(f"/repos/{repository}/collaborators/{quote(login)}/permission")
        return document is not None and document["permission"] in ("admin", "write")

    async def retargetings(self, repository: str, number: int) -> list[Retargeting]:
        return [
            Retargeting(timestamp(event["created_at"]), is_automatic=event["event"] == AUTOMATIC_RETARGETING)
            for event in await self._rest.get_all(f"/repos/{repository}/issues/{number}/events")
            if event["event"] in ("base_ref_changed", AUTOMATIC_RETARGETING)
        ]

    async def ready_at(self, repository: str, number: int) -> float:
        events = await self._rest.get_all(f"/repos/{repository}/issues/{number}/events")
        return max((timestamp(each["created_at"]) for each in events if each["event"] == "ready_for_review"), default=0)

    async def branch_rules(self, repository: str, branch: str) -> list[Any]:
        """Return the rules of a branch's rulesets. GitHub refuses the request on a plan that has none."""
        with suppress(NotAuthorised):
            return await self._rest.get_all(f"/repos/{repository}/rules/branches/{quote(branch)}")
        return []

    async def observe_merge(self, repository: str, number: int) -> Applied | Absent | Unknown:
        try:
            pull = await self.pull_request(repository, number)
        except RateLimited as limit:
            return Unknown(str(limit))
        return Applied(pull.merge_sha) if pull.merged else Absent()

    async def find_merge_blocker(self, repository: str, number: int) -> Rejected | Deferred | None:
        """Return why the base branch's rules forbid a direct merge. GitHub does not enforce them on administrators."""
        document = await self._rest.get(f"/repos/{repository}/pulls/{number}")
        state = document.get("mergeable_state")
        if document["state"] == "closed":
            return None
        if state == "unknown":
            return Deferred("GitHub is still checking whether the pull request can be merged", MIN_WAIT_SECONDS * 5)
        if document.get("draft"):
            return Rejected("the pull request is a draft", "BranchProtected")
        if document.get("stack"):
            return Rejected("the pull request is part of a stack: merge the stack on GitHub", "Stacked")
        if state in FORBIDDEN_STATES:
            rules = sorted({rule["type"] for rule in await self.branch_rules(repository, document["base"]["ref"])})
            listed = f"; its rules include {', '.join(rules)}" if rules else ""
            return Rejected(FORBIDDEN_STATES[state] + listed, "BranchProtected")
        return await self._find_merge_queue(repository, number)

    async def _find_merge_queue(self, repository: str, number: int) -> Rejected | Deferred | None:
        """Ask the GraphQL API, because the REST API reports only the queues that rulesets define."""
        with suppress(NotAuthorised):
            match await self._rest.query(MERGE_QUEUE_QUERY, repository, number=number):
                case {"data": {"repository": {"pullRequest": {"isMergeQueueEnabled": True}}}}:
                    advice = "the base branch has a merge queue: enqueue the pull request on GitHub"
                    return Rejected(advice, "MergeQueueRequired")
                case {"errors": [{"extensions": {"code": "undefinedField"}}]}:  # this server predates merge queues
                    return None
                case {"errors": [error, *_]}:
                    problem = f"cannot tell whether the base branch has a merge queue: {error['message']}"
                    return Deferred(problem, DEFAULT_WAIT_SECONDS)
        return None

    async def merge(
        self, repository: str, number: int, sha: str, method: str, *, bypass_protection: bool = False
    ) -> Applied | Rejected | Deferred | Unknown:
        """Merge the pull request if the base branch's rules allow it. GitHub rejects any head other than `sha`."""
        try:
            if not bypass_protection and (blocker := await self.find_merge_blocker(repository, number)):
                return blocker
            with translate_errors():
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
        except httpx2.ConnectError as error:
            return Deferred(f"cannot reach GitHub: {error}", MIN_WAIT_SECONDS * 10)
        except httpx2.HTTPError as error:
            return Unknown(f"{type(error).__name__}: {error}")
        return Applied(str(response["sha"]))


def _parse_status(status: Mapping[str, Any]) -> Check:
    state = STATUS_OUTCOMES.get(status["state"], "failed")
    return Check(status["context"], state, status.get("description") or "", status.get("target_url") or "")


@contextmanager
def translate_errors() -> Iterator[None]:
    """Translate the client's authorization failures into NotAuthorised."""
    try:
        yield
    except gidgethub.BadRequest as error:
        if error.status_code in (401, 403, 404):
            raise NotAuthorised(f"{int(error.status_code)}: {error}") from error
        raise


def site(api: str) -> str:
    """Return the Git base URL for an API URL, by dropping the path and the `api.` prefix."""
    parts = urlsplit(api)
    return f"{parts.scheme}://{parts.netloc.removeprefix('api.')}"


@asynccontextmanager
async def connected(
    token: str | None, api: str = API, deadline_seconds: float = DEADLINE_SECONDS
) -> AsyncIterator[GitHub]:
    """Open a client for the duration of one reconcile, with the environment's proxy and CA certificates."""
    async with http_client() as http:
        client = api_client(http, api, token)
        client.deadline_seconds = deadline_seconds
        yield GitHub(client)


def api_client(http: httpx2.AsyncClient, api: str, token: str | None) -> GitHubClient:
    while len(_response_cache) > MAX_CACHED_RESPONSES:
        del _response_cache[next(iter(_response_cache))]
    return GitHubClient(http, "rmctl", oauth_token=token, cache=_response_cache, base_url=api)


def http_client() -> httpx2.AsyncClient:
    """Raises ValueError if the environment's proxy or CA certificates are invalid."""
    timeout = httpx2.Timeout(READ_SECONDS, connect=CONNECT_SECONDS)
    try:
        tls = _tls_context(os.environ.get("SSL_CERT_FILE"), os.environ.get("SSL_CERT_DIR"))
        return httpx2.AsyncClient(timeout=timeout, follow_redirects=False, verify=tls)
    except OSError as error:
        path = os.environ.get("SSL_CERT_FILE")
        raise ValueError(f'SSL_CERT_FILE: cannot load "{path}" ({error.strerror}): expected a PEM file') from None
    except (ValueError, ImportError, httpx2.InvalidURL):  # their messages may quote the proxy's password
        raise ValueError("HTTPS_PROXY, HTTP_PROXY or ALL_PROXY is invalid: expected http[s]://HOST:PORT") from None


@cache
def _tls_context(*_locations: str | None) -> ssl.SSLContext:
    """Loading the certificates costs more than the rest of a reconcile."""
    return httpx2.create_ssl_context()
