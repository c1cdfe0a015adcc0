"""GitHub, as far as pull requests need it: what is, and the one merge at the head that was agreed on."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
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
"""For a whole request. The timeouts of httpx apply to each read, so a response that trickles in never hits them."""
LEAST_WAIT_SECONDS, UNTOLD_WAIT_SECONDS, MOST_WAIT_SECONDS = 1.0, 60.0, 3600.0
REDIRECTS = (301, 302, 307, 308)
LIMIT_WORDS = (b"rate limit", b"abuse detection")
GOOD = frozenset({"success", "neutral", "skipped"})
OPINIONS = ("APPROVED", "CHANGES_REQUESTED", "DISMISSED")
"""States of a review that replace the person's opinion before; a comment does not."""
_seen: dict[str, Any] = {}
"""Answers by address with their tags, so that what has not changed costs nothing of the rate limit."""


class RateLimited(Exception):
    """Ask again after so many seconds."""

    def __init__(self, after: float) -> None:
        super().__init__(f"the forge limits how often it is asked; again in {after:.0f} s")
        self.after = after


class NotAuthorised(Exception):
    """The credential may not see or do this."""


@dataclass(frozen=True)
class PullRequest:
    """`mergeable` None: the forge has not found out yet."""

    head_sha: str
    merged: bool
    merge_sha: str
    closed: bool
    mergeable: bool | None


@dataclass(frozen=True)
class Checks:
    """Names by what became of them."""

    passed: tuple[str, ...] = ()
    failed: tuple[str, ...] = ()
    pending: tuple[str, ...] = ()


class Client(GitHubAPI):
    """Recognises every kind of rate limit, and follows redirects of renamed repositories."""

    deadline_seconds = DEADLINE_SECONDS

    async def _request(
        self, method: str, url: str, headers: Mapping[str, str], body: bytes = b""
    ) -> tuple[int, Mapping[str, str], bytes]:
        try:
            with anyio.fail_after(self.deadline_seconds):
                status, received, answer = await super()._request(method, url, headers, body)
                target = urljoin(url, str(received.get("location", "")))
                if status in REDIRECTS and urlsplit(target)[:2] == urlsplit(url)[:2]:
                    status, received, answer = await super()._request(method, target, headers, body)
        except TimeoutError:
            raise httpx.ReadTimeout(f"no complete response within {format_duration(self.deadline_seconds)}") from None
        text = answer.lower()
        named = "retry-after" in received or any(words in text for words in LIMIT_WORDS)
        if status == 429 or (status == 403 and (named or received.get("x-ratelimit-remaining") == "0")):
            raise RateLimited(_seconds_to_wait(received))
        return status, received, answer


def _seconds_to_wait(received: Mapping[str, str]) -> float:
    after, reset = (str(received.get(name, "")) for name in ("retry-after", "x-ratelimit-reset"))
    if after.isdecimal():
        seconds = float(after)
    elif received.get("x-ratelimit-remaining") == "0" and reset.isdecimal():
        seconds = float(reset) - Threads().now()
    else:
        seconds = UNTOLD_WAIT_SECONDS
    return min(max(seconds, LEAST_WAIT_SECONDS), MOST_WAIT_SECONDS)


class GitHub:
    """Within `connected`. Raises RateLimited, NotAuthorised, and what the client raises for anything else."""

    def __init__(self, api: GitHubAPI) -> None:
        self._api = api

    async def pull_request(self, repository: str, number: int) -> PullRequest:
        found = await self._get(f"/repos/{repository}/pulls/{number}")
        return PullRequest(
            head_sha=str(found["head"]["sha"]),
            merged=bool(found["merged"]),
            merge_sha=str(found.get("merge_commit_sha") or ""),
            closed=found["state"] == "closed",
            mergeable=found.get("mergeable"),
        )

    async def checks(self, repository: str, sha: str, required: Sequence[str] | None = None) -> Checks:
        """All checks of a commit, or the required ones, which count as pending until they exist.

        Several apps and workflows may each have a check of the same name: its worst state counts.
        """
        states: dict[str, set[str]] = {name: set() for name in required or ()}
        async for run in self._every(f"/repos/{repository}/commits/{sha}/check-runs", "check_runs"):
            if required is None or run["name"] in required:
                done = run["status"] == "completed"
                state = "pending" if not done else "passed" if run["conclusion"] in GOOD else "failed"
                states.setdefault(str(run["name"]), set()).add(state)
        failed = {name for name, found in states.items() if "failed" in found}
        passed = {name for name, found in states.items() if found == {"passed"}}
        return Checks(
            passed=tuple(sorted(passed)),
            failed=tuple(sorted(failed)),
            pending=tuple(sorted(set(states) - failed - passed)),
        )

    async def failed_runs(self, repository: str, sha: str) -> list[int]:
        """Ids of the check runs of a commit that failed."""
        every = self._every(f"/repos/{repository}/commits/{sha}/check-runs", "check_runs")
        return [int(r["id"]) async for r in every if r["status"] == "completed" and r["conclusion"] not in GOOD]

    async def rerun(self, repository: str, check_run: int) -> None:
        """Run a failed check again. For a job of GitHub Actions, run all failed jobs of its workflow run.

        A job has the id of its check. For the checks of other apps GitHub accepts only the token of a GitHub App.
        """
        job = await self._find(f"/repos/{repository}/actions/jobs/{check_run}")
        if job is None:
            await self._post(f"/repos/{repository}/check-runs/{check_run}/rerequest")
            return
        workflow_run = f"/repos/{repository}/actions/runs/{job['run_id']}"
        if (await self._get(workflow_run))["status"] == "completed":
            await self._post(f"{workflow_run}/rerun-failed-jobs")

    async def approvals(self, repository: str, number: int, sha: str) -> int:
        """How many people approve this very commit; 0 while somebody requests changes.

        The latest opinion of each person counts, and only that of people who may write to the repository.
        """
        latest: dict[str, Any] = {}
        async for review in self._every(f"/repos/{repository}/pulls/{number}/reviews", None):
            if review["state"] in OPINIONS and review["user"] is not None:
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
        """False for an account that GitHub does not know as a user, such as that of an app."""
        found = await self._find(f"/repos/{repository}/collaborators/{quote(login)}/permission")
        return found is not None and found["permission"] in ("admin", "write")

    async def observe_merge(self, repository: str, number: int) -> Applied | Absent | Unknown:
        try:
            found = await self.pull_request(repository, number)
        except RateLimited as limit:
            return Unknown(str(limit))
        return Applied(found.merge_sha) if found.merged else Absent()

    async def merge(
        self, repository: str, number: int, sha: str, method: str
    ) -> Applied | Rejected | Deferred | Unknown:
        """The forge itself refuses it where the head is another by then."""
        try:
            with _told():
                answer = await self._api.put(
                    f"/repos/{repository}/pulls/{number}/merge", data={"sha": sha, "merge_method": method}
                )
        except RateLimited as limit:
            return Deferred(str(limit), limit.after)
        except NotAuthorised as error:
            return Rejected(str(error), "NotAuthorised")
        except gidgethub.GitHubBroken as error:
            return Unknown(f"the forge answered {error}")
        except gidgethub.BadRequest as error:
            code = "HeadChanged" if error.status_code == 409 else "MergeRejected"
            return Rejected(f"{int(error.status_code)}: {error}", code)  # callers match GitHub's status and text
        except httpx.ConnectError as error:
            return Deferred(f"the forge cannot be reached: {error}", LEAST_WAIT_SECONDS * 10)
        except httpx.HTTPError as error:
            return Unknown(f"{type(error).__name__}: {error}")
        return Applied(str(answer["sha"]))

    async def _get(self, path: str) -> Any:
        with _told():
            return await self._api.getitem(path)

    async def _post(self, path: str) -> None:
        with _told():
            await self._api.post(path, data={})

    async def _find(self, path: str) -> Any:
        """The answer, or None if GitHub knows nothing by this path."""
        with _told():
            try:
                return await self._api.getitem(path)
            except gidgethub.BadRequest as error:
                if error.status_code != 404:
                    raise
                return None

    async def _every(self, path: str, key: str | None) -> AsyncIterator[Any]:
        with _told():
            async for one in self._api.getiter(f"{path}?per_page=100", iterable_key=key or "items"):
                yield one


class _told:  # noqa: N801  it reads as a word
    """Turns the client's errors into those that a caller tells apart."""

    def __enter__(self) -> None:
        return None

    def __exit__(self, _kind: Any, error: BaseException | None, _trace: Any) -> None:
        match error:
            case gidgethub.BadRequest(status_code=401 | 403 | 404):
                raise NotAuthorised(f"{int(error.status_code)}: {error}") from error
            case _:
                return


def site(api: str) -> str:
    """The address that git knows a forge by: without the path, and `api.`, of its API."""
    parts = urlsplit(api)
    return f"{parts.scheme}://{parts.netloc.removeprefix('api.')}"


@asynccontextmanager
async def connected(
    token: str | None, api: str = API, deadline_seconds: float = DEADLINE_SECONDS
) -> AsyncIterator[GitHub]:
    """A client for one pass."""
    timeout = httpx.Timeout(READ_SECONDS, connect=CONNECT_SECONDS)
    async with httpx.AsyncClient(timeout=timeout, follow_redirects=False, trust_env=False) as client:
        github = Client(client, "rmctl", oauth_token=token, cache=_seen, base_url=api)
        github.deadline_seconds = deadline_seconds
        yield GitHub(github)
