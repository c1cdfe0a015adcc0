"""A fake of GitHub's REST API for pull requests, in memory, for tests and demos."""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any

from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.base import BaseHTTPMiddleware, RequestResponseEndpoint
from starlette.requests import Request
from starlette.responses import JSONResponse, RedirectResponse, Response
from starlette.routing import Route

Document = dict[str, Any]
LIMIT = 5000
HOUR = 3600


@dataclass
class Pull:
    """A pull request. `checks` are conclusions by name, empty while a check runs.

    A list of conclusions stands for several checks of one name. All checks are jobs of one workflow run, except those
    in `external`, which another app made. The checks in `mends` succeed when they run again.
    """

    number: int
    head: str
    checks: dict[str, str | list[str]] = field(default_factory=dict)
    mends: tuple[str, ...] = ()
    approvals: tuple[str, ...] = ()
    reviews: list[Document] = field(default_factory=list)
    """Reviews after the approvals: `login` (None for a deleted account), `state`, and `commit` if not the head."""
    readers: tuple[str, ...] = ()
    """Reviewers who may not write to the repository."""
    merged: str = ""
    closed: bool = False
    mergeable: bool | None = True
    external: tuple[str, ...] = ()
    reruns: int = 0
    """How often the failed jobs were run again."""
    rerunning: bool = False
    """Whether they are running. They are done as soon as a caller has seen it."""
    protection: str = ""
    """Why the rules of the branch refuse a merge."""
    merges: list[Document] = field(default_factory=list)
    """Every request to merge, with the status code of its response."""

    @property
    def completed(self) -> bool:
        """Whether the workflow run has ended."""
        return not self.rerunning and all(found or name in self.external for name, found in self.runs)

    @property
    def runs(self) -> list[tuple[str, str]]:
        """Each check with its conclusion."""
        return [
            (name, conclusion)
            for name, found in self.checks.items()
            for conclusion in ([found] if isinstance(found, str) else found)
        ]


class FakeGitHub:
    """The routes of GitHub that rmctl uses, and routes below `/_forge` that set up pull requests and faults.

    `faults` are the next responses by the end of the path: a status code, `limited` and `abuse` for the secondary rate
    limit in both of its forms, or `lost` for a merge whose response is lost.
    """

    def __init__(self) -> None:
        self.pulls: dict[tuple[str, int], Pull] = {}
        self.renamed: dict[str, str] = {}
        """New names of repositories by their old ones, which redirect."""
        self.faults: dict[str, list[str]] = {}
        self.remaining = LIMIT
        self.calls: list[str] = []

    def app(self) -> Starlette:
        repo = "/repos/{owner}/{repo}"
        return Starlette(
            routes=[
                Route(f"{repo}/pulls/{{number:int}}", self.pull, methods=["GET"]),
                Route(f"{repo}/pulls/{{number:int}}/reviews", self.reviews, methods=["GET"]),
                Route(f"{repo}/pulls/{{number:int}}/merge", self.merge, methods=["PUT"]),
                Route(f"{repo}/collaborators/{{login}}/permission", self.permission, methods=["GET"]),
                Route(f"{repo}/commits/{{sha}}/check-runs", self.check_runs, methods=["GET"]),
                Route(f"{repo}/check-runs/{{id:int}}/rerequest", self.rerequest, methods=["POST"]),
                Route(f"{repo}/actions/jobs/{{id:int}}", self.job, methods=["GET"]),
                Route(f"{repo}/actions/runs/{{number:int}}", self.workflow_run, methods=["GET"]),
                Route(f"{repo}/actions/runs/{{number:int}}/rerun-failed-jobs", self.rerun_failed, methods=["POST"]),
                Route("/_forge/{owner}/{repo}/{number:int}", self.arrange, methods=["GET", "PUT"]),
                Route("/_forge/faults", self.fail_next, methods=["PUT"]),
            ],
            middleware=[Middleware(BaseHTTPMiddleware, dispatch=self.redirect)],
        )

    async def redirect(self, request: Request, respond: RequestResponseEndpoint) -> Response:
        """Send callers of a renamed repository to its new name."""
        _, first, owner, name, *rest = [*request.url.path.split("/"), "", ""]
        renamed = self.renamed.get(f"{owner}/{name}") if first == "repos" else None
        if renamed is None:
            return await respond(request)
        target = request.url.replace(path="/".join(["/repos", renamed, *rest]).rstrip("/"))
        return RedirectResponse(target, 301 if request.method == "GET" else 307)

    async def pull(self, request: Request) -> Response:
        found = self._find(request)
        if found is None:
            return self._problem(404, "Not Found")
        document = {
            "number": found.number,
            "state": "closed" if found.merged or found.closed else "open",
            "merged": bool(found.merged),
            "mergeable": found.mergeable,
            "merge_commit_sha": found.merged or None,
            "head": {"sha": found.head, "ref": "topic"},
            "base": {"ref": "main"},
        }
        return self._respond(request, document)

    async def reviews(self, request: Request) -> Response:
        found = self._find(request)
        if found is None:
            return self._problem(404, "Not Found")
        given = [*({"login": name, "state": "APPROVED"} for name in found.approvals), *found.reviews]
        reviews = [
            {
                "user": None if review["login"] is None else {"login": review["login"]},
                "state": review["state"],
                "commit_id": review.get("commit", found.head),
            }
            for review in given
        ]
        return self._respond(request, reviews)

    async def permission(self, request: Request) -> Response:
        login, repository = request.path_params["login"], self._repository(request)
        if login.endswith("[bot]"):
            return self._problem(404, f"{login} is not a user")
        reads = any(login in pull.readers for (name, _), pull in self.pulls.items() if name == repository)
        return self._respond(request, {"permission": "read" if reads else "write"})

    async def check_runs(self, request: Request) -> Response:
        found = next((pull for pull in self.pulls.values() if pull.head == request.path_params["sha"]), None)
        if found is None:
            return self._problem(422, "No commit found for SHA")
        runs = []
        for number, (name, conclusion) in enumerate(found.runs, found.number * 1000):
            runs_again = found.rerunning and conclusion == "failure" and name not in found.external
            shown = None if runs_again else conclusion or None
            status = "completed" if shown else "in_progress"
            runs.append({"id": number, "name": name, "status": status, "conclusion": shown})
        if found.rerunning:
            found.rerunning = False
            found.checks |= dict.fromkeys(found.mends, "success")
        return self._respond(request, {"total_count": len(runs), "check_runs": runs})

    async def rerequest(self, request: Request) -> Response:
        """Only for the token of a GitHub App, which begins with `ghs_`. The check runs again if its app wants to."""
        if "ghs_" not in request.headers.get("authorization", ""):
            return self._problem(403, "Resource not accessible by personal access token")
        return self._respond(request, {}, 201)

    async def job(self, request: Request) -> Response:
        number, index = divmod(request.path_params["id"], 1000)
        found = self.pulls.get((self._repository(request), number))
        if found is None or index >= len(found.runs) or found.runs[index][0] in found.external:
            return self._problem(404, "Not Found")
        return self._respond(request, {"id": request.path_params["id"], "run_id": number})

    async def workflow_run(self, request: Request) -> Response:
        """The workflow run of a pull request has its number."""
        found = self._find(request)
        if found is None:
            return self._problem(404, "Not Found")
        return self._respond(request, {"id": found.number, "status": "completed" if found.completed else "in_progress"})

    async def rerun_failed(self, request: Request) -> Response:
        found = self._find(request)
        if found is None:
            return self._problem(404, "Not Found")
        if not found.completed:
            return self._problem(403, "This workflow is already running")
        found.reruns, found.rerunning = found.reruns + 1, True
        return self._respond(request, {}, 201)

    async def merge(self, request: Request) -> Response:
        """Merge once, and only at the head that the caller names."""
        found = self._find(request)
        if found is None:
            return self._problem(404, "Not Found")
        body = json.loads(await request.body() or b"{}")
        fault = self._next_fault("merge")
        if fault == "limited":
            return self._problem(403, "You have exceeded a secondary rate limit.", {"retry-after": "7"})
        if fault == "abuse":
            return self._problem(403, "You have triggered an abuse detection mechanism. Please wait a few minutes.")
        if fault and fault != "lost":
            found.merges.append({**body, "answered": int(fault)})
            return self._problem(int(fault), "Server Error")
        if found.merged or found.closed or found.mergeable is False:
            code, message = 405, "Pull Request is not mergeable"
        elif found.protection:
            code, message = 405, found.protection
        elif body.get("sha") not in (None, found.head):
            code, message = 409, "Head branch was modified. Review and try the merge again."
        else:
            code, message = 200, "Pull Request successfully merged"
            found.merged = hashlib.sha1(f"{found.number} {found.head}".encode(), usedforsecurity=False).hexdigest()
        found.merges.append({**body, "answered": code})
        if code != 200:
            return self._problem(code, message)
        if fault == "lost":
            return self._problem(502, "the response was lost")
        return self._respond(request, {"sha": found.merged, "merged": True, "message": message})

    async def arrange(self, request: Request) -> Response:
        """Create or change a pull request; returns it with the calls so far. Not a route of GitHub."""
        key = (self._repository(request), request.path_params["number"])
        if request.method == "PUT":
            changes = json.loads(await request.body())
            current = self.pulls.get(key)
            fields = {} if current is None else vars(current)
            self.pulls[key] = Pull(**{**fields, "number": key[1], **changes})
        found = self.pulls.get(key)
        return self._problem(404, "Not Found") if found is None else JSONResponse({**vars(found), "calls": self.calls})

    async def fail_next(self, request: Request) -> Response:
        body = json.loads(await request.body())
        self.remaining = int(body.pop("remaining", self.remaining))
        self.faults |= {name: list(map(str, faults)) for name, faults in body.items()}
        return JSONResponse({})

    def _find(self, request: Request) -> Pull | None:
        return self.pulls.get((self._repository(request), request.path_params["number"]))

    def _repository(self, request: Request) -> str:
        return f"{request.path_params['owner']}/{request.path_params['repo']}"

    def _next_fault(self, name: str) -> str:
        waiting = self.faults.get(name, [])
        return waiting.pop(0) if waiting else ""

    def _respond(self, request: Request, document: Any, code: int = 200) -> Response:
        """Respond with an ETag. A 304 response does not count towards the rate limit."""
        text = json.dumps(document)
        tag = f'"{hashlib.sha256(text.encode()).hexdigest()[:32]}"'
        if request.method == "GET" and request.headers.get("if-none-match") == tag:
            self.calls.append(f"304 {request.url.path}")
            return Response(status_code=304, headers={"etag": tag, **self._limits()})
        self.calls.append(f"{code} {request.url.path}")
        if self.remaining <= 0:
            return self._problem(403, "API rate limit exceeded")
        self.remaining -= 1
        return Response(text, code, {"etag": tag, **self._limits()}, "application/json; charset=utf-8")

    def _problem(self, code: int, message: str, headers: Mapping[str, str] = MappingProxyType({})) -> Response:
        return JSONResponse({"message": message, "status": str(code)}, code, {**self._limits(), **headers})

    def _limits(self) -> dict[str, str]:
        return {
            "x-ratelimit-limit": str(LIMIT),
            "x-ratelimit-remaining": str(max(self.remaining, 0)),
            "x-ratelimit-reset": str(int(time.time()) + HOUR),
        }
