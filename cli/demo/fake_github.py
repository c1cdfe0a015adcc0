"""An in-memory fake of GitHub's pull request REST API, for tests and demos."""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any

from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.base import BaseHTTPMiddleware, RequestResponseEndpoint
from starlette.requests import Request
from starlette.responses import JSONResponse, RedirectResponse, Response
from starlette.routing import Mount, Route

from rmctl.resources.instants import rfc3339

Document = dict[str, Any]
RATE_LIMIT = 5000
HOUR = 3600
DEFAULT_PAGE_SIZE = 30
MAX_PAGE_SIZE = 100
MAX_DESCRIPTION_LENGTH = 140
PASSING = frozenset({"success", "neutral", "skipped"})
EARLIER_RUN_ID = 0


@dataclass
class Pull:
    """A pull request. `checks` maps check names to conclusions; an empty conclusion means the check is running.

    A list of conclusions represents several checks with the same name. All checks are jobs of one workflow run, except
    those in `external`, which belong to another app. The checks in `mends` succeed when they are rerun.
    """

    number: int
    head: str
    checks: dict[str, str | list[str]] = field(default_factory=dict)
    mends: tuple[str, ...] = ()
    approvals: tuple[str, ...] = ()
    """The accounts that approved `first_head`."""
    reviews: list[Document] = field(default_factory=list)
    """Reviews submitted after the approvals.

    Each has a `login` (None for a deleted account), a `state`, and optionally a `body`, a `commit` and a time, `at`.
    """
    readers: tuple[str, ...] = ()
    """Reviewers without write access to the repository."""
    merged: str = ""
    closed: bool = False
    mergeable: bool | None = True
    external: tuple[str, ...] = ()
    reruns: int = 0
    """The number of times the failed jobs were rerun."""
    rerunning: bool = False
    """True while a rerun is in progress. It completes as soon as a client has observed it."""
    protection: str = ""
    """The branch protection error that blocks merging, if any. It does not bind an administrator."""
    is_admin: bool = False
    """Whether the caller's token is an administrator's."""
    behind: bool = False
    """Whether branch protection requires the branch to be updated first."""
    merge_queue: bool = False
    earlier_checks: dict[str, str] = field(default_factory=dict)
    """The checks of an earlier workflow run for the same commit. GitHub keeps listing them. It is too old to rerun."""
    earlier_run: Document = field(default_factory=dict)
    """That run's `workflow_id` and `event`, where they differ from the current run's."""
    statuses: dict[str, str] | None = field(default_factory=dict)
    """The latest state of each commit status, or None if the token may not read them."""
    merges: list[Document] = field(default_factory=list)
    """Every merge request received, with its response status code."""
    first_head: str = ""
    author: str = "author"
    base: str = "main"
    labels: tuple[str, ...] = ()
    draft: bool = False
    fork: str = ""
    updated_at: float = 0.0
    unlisted: tuple[str, ...] = ()
    """Jobs that are queued and have no check run, as at the start of a workflow run or of a rerun."""
    descriptions: dict[str, str] = field(default_factory=dict)
    """The description of each commit status."""
    events: list[Document] = field(default_factory=list)
    activity: list[Document] = field(default_factory=list)
    """The pushes to its branch, oldest first."""
    stack: Document | None = None
    auto_merge: bool = False
    run_created_at: float = 0.0
    comments: list[Document] = field(default_factory=list)
    """Each has a `login` and a `body`. One on the diff also has a `path` and a `line`."""

    def __post_init__(self) -> None:
        self.first_head = self.first_head or self.head

    @property
    def completed(self) -> bool:
        """True if the workflow run has finished."""
        if self.rerunning or self.unlisted:
            return False
        return all(conclusion or name in self.external for name, conclusion in self.runs)

    @property
    def workflow_run(self) -> Document:
        """Its ID, and that of its check suite, is the number of the pull request."""
        has_failed = any(conclusion not in PASSING and name not in self.external for name, conclusion in self.runs)
        conclusion = "failure" if has_failed else "success"
        return {
            "id": self.number,
            "name": "CI",
            "check_suite_id": self.number,
            "workflow_id": 1,
            "event": "pull_request",
            "created_at": rfc3339(self.run_created_at),
            "run_attempt": self.reruns + 1,
            "status": "completed" if self.completed else "in_progress",
            "conclusion": conclusion if self.completed else None,
        }

    @property
    def earlier_workflow_run(self) -> Document:
        conclusion = "success" if PASSING.issuperset(self.earlier_checks.values()) else "failure"
        identity = {"id": EARLIER_RUN_ID, "check_suite_id": EARLIER_RUN_ID, "run_attempt": 1}
        return self.workflow_run | identity | {"status": "completed", "conclusion": conclusion} | self.earlier_run

    def summary(self, repository: str) -> Document:
        """Return the fields that a listing has."""
        branch = {"ref": f"topic-{self.number}", "repo": {"full_name": self.fork or repository}}
        return {
            "number": self.number,
            "title": "Fix a typo",
            "html_url": f"https://github.example/{repository}/pull/{self.number}",
            "auto_merge": {"merge_method": "squash"} if self.auto_merge else None,
            "user": {"login": self.author},
            "state": "closed" if self.merged or self.closed else "open",
            "draft": self.draft,
            "labels": [{"name": name} for name in self.labels],
            "updated_at": rfc3339(self.updated_at),
            "merge_commit_sha": self.merged or None,
            "head": {"sha": self.head, **branch},
            "base": {"ref": self.base, "repo": {"full_name": repository}},
            "stack": self.stack,
        }

    @property
    def mergeable_state(self) -> str:
        if not self.mergeable:
            return "unknown" if self.mergeable is None else "dirty"
        if self.behind:
            return "behind"
        if self.protection:
            return "blocked"
        outcomes = {*(conclusion for _, conclusion in self.runs), *(self.statuses or {}).values()}
        return "clean" if outcomes <= PASSING else "unstable"

    @property
    def runs(self) -> list[tuple[str, str]]:
        """The (name, conclusion) pair of every check."""
        return [
            (name, conclusion)
            for name, conclusions in self.checks.items()
            for conclusion in ([conclusions] if isinstance(conclusions, str) else conclusions)
        ]


class FakeGitHub:
    """The GitHub routes that rmctl uses, plus `/_forge` routes that set up pull requests and inject faults.

    `faults` maps a path's last segment to its next responses: a status code, `limited` or `abuse` for the two forms of
    the secondary rate limit, or `lost` for a merge whose response is lost.
    """

    def __init__(self, now: Callable[[], float] = time.time) -> None:
        self.now = now
        self.forbidden: set[str] = set()
        """The last segments of the paths that the token may not use."""
        self.rules: list[Document] = []
        """The rules that rulesets apply to every branch."""
        self.protection: Document | None = None
        """The classic protection of every branch, as GraphQL's `RefUpdateRule`."""
        self.base = Pull(0, "ba5e" * 10)
        """The head of `main` and its checks."""
        self.is_enterprise = False
        """If True, the API is served only under `/api`, as on GitHub Enterprise Server."""
        self.expiries: dict[str, float] = {}
        """When each installation token expires. Any other token is valid."""
        self.pulls: dict[tuple[str, int], Pull] = {}
        self.renamed: dict[str, str] = {}
        """Maps old repository names to new ones. Requests for an old name are redirected."""
        self.faults: dict[str, list[str]] = {}
        self.remaining = RATE_LIMIT
        self.calls: list[str] = []

    def app(self) -> Starlette:
        repo = "/repos/{owner}/{repo}"
        api = Starlette(
            routes=[
                Route("/user", self.user, methods=["GET"]),
                Route("/app", self.own_app, methods=["GET"]),
                Route("/app/installations/1/access_tokens", self.mint_token, methods=["POST"]),
                Route(f"{repo}/installation", self.installation, methods=["GET"]),
                Route(f"{repo}/activity", self.activity, methods=["GET"]),
                Route(f"{repo}/branches/{{name:path}}", self.branch, methods=["GET"]),
                Route(f"{repo}/rules/branches/{{name:path}}", self.branch_rules, methods=["GET"]),
                Route(f"{repo}/compare/{{base}}...{{sha}}", self.compare, methods=["GET"]),
                Route(f"{repo}/issues/{{number:int}}/events", self.events, methods=["GET"]),
                Route(f"{repo}/issues/{{number:int}}/comments", self.comments, methods=["GET", "POST"]),
                Route(f"{repo}/pulls/{{number:int}}/comments", self.comments, methods=["GET"]),
                Route(f"{repo}/pulls/{{number:int}}/files", self.files, methods=["GET"]),
                Route(f"{repo}/statuses/{{sha}}", self.set_status, methods=["POST"]),
                Route(f"{repo}/pulls", self.open_pulls, methods=["GET"]),
                Route(f"{repo}/pulls/{{number:int}}", self.pull, methods=["GET"]),
                Route(f"{repo}/pulls/{{number:int}}/reviews", self.reviews, methods=["GET"]),
                Route(f"{repo}/pulls/{{number:int}}/merge", self.merge, methods=["PUT"]),
                Route(f"{repo}/collaborators/{{login}}/permission", self.permission, methods=["GET"]),
                Route(f"{repo}/commits/{{sha}}/check-runs", self.check_runs, methods=["GET"]),
                Route(f"{repo}/commits/{{sha}}/status", self.combined_status, methods=["GET"]),
                Route("/graphql", self.graphql, methods=["POST"]),
                Route(f"{repo}/actions/jobs/{{id:int}}/logs", self.job_log, methods=["GET"]),
                Route(f"{repo}/actions/jobs/{{id:int}}", self.job, methods=["GET"]),
                Route(f"{repo}/actions/runs", self.workflow_runs, methods=["GET"]),
                Route(f"{repo}/actions/runs/{{number:int}}", self.workflow_run, methods=["GET"]),
                Route(f"{repo}/actions/runs/{{number:int}}/rerun-failed-jobs", self.rerun_failed, methods=["POST"]),
                Route("/_forge/{owner}/{repo}/{number:int}", self.arrange, methods=["GET", "PUT"]),
                Route("/_forge/logs/{id:int}", self.download_log, methods=["GET"]),
                Route("/_forge/faults", self.fail_next, methods=["PUT"]),
            ],
            middleware=[Middleware(BaseHTTPMiddleware, dispatch=self.admit)],
        )
        enterprise = [Mount("/api/v3", api), Route("/api/graphql", self.graphql, methods=["POST"])]
        return Starlette(routes=[*enterprise, Mount("", api)])

    async def admit(self, request: Request, respond: RequestResponseEndpoint) -> Response:
        """Check the token, and redirect requests for a renamed repository."""
        token = request.headers.get("authorization", "").rpartition(" ")[2]
        if token in self.expiries and self.expiries[token] <= self.now():
            return self._error_response(401, "Bad credentials")
        if self.is_enterprise and not request.url.path.startswith(("/api/", "/_forge/")):
            return self._error_response(404, "Not Found")
        if request.url.path.rpartition("/")[2] in self.forbidden:
            return self._error_response(403, "Resource not accessible by integration")
        _, first, owner, name, *rest = [*request.url.path.split("/"), "", ""]
        renamed = self.renamed.get(f"{owner}/{name}") if first == "repos" else None
        if renamed is None:
            return await respond(request)
        target = request.url.replace(path="/".join(["/repos", renamed, *rest]).rstrip("/"))
        return RedirectResponse(target, 301 if request.method == "GET" else 307)

    async def user(self, request: Request) -> Response:
        return self._respond(request, {"login": "merger"})

    async def own_app(self, request: Request) -> Response:
        return self._respond_to_app(request, {"id": 1, "slug": "merger"})

    async def installation(self, request: Request) -> Response:
        return self._respond_to_app(request, {"id": 1, "app_slug": "merger"})

    async def mint_token(self, request: Request) -> Response:
        token = f"ghs_{len(self.expiries)}"
        self.expiries[token] = self.now() + HOUR
        return self._respond_to_app(request, {"token": token, "expires_at": rfc3339(self.expiries[token])}, 201)

    async def activity(self, request: Request) -> Response:
        number = int(request.query_params["ref"].removeprefix("refs/heads/topic-"))
        return self._respond_with_page(request, self.pulls[self._repository(request), number].activity[::-1])

    async def branch(self, request: Request) -> Response:
        if request.path_params["name"] != "main":
            return self._error_response(404, "Branch not found")
        return self._respond(request, {"commit": {"sha": self.base.head}, "protection": {"enabled": False}})

    async def branch_rules(self, request: Request) -> Response:
        return self._respond_with_page(request, self.rules)

    async def compare(self, request: Request) -> Response:
        pull = self._find_by_head(request.path_params["sha"])
        if pull is None:
            return self._error_response(404, "Not Found")
        return self._respond(request, {"behind_by": int(pull.behind), "merge_base_commit": {"sha": self.base.head}})

    async def events(self, request: Request) -> Response:
        pull = self._find(request)
        if pull is None:
            return self._error_response(404, "Not Found")
        return self._respond_with_page(request, pull.events)

    async def comments(self, request: Request) -> Response:
        pull = self._find(request)
        if pull is None:
            return self._error_response(404, "Not Found")
        if request.method == "POST":
            pull.comments.append({"login": "merger", "body": (await request.json())["body"]})
            return self._respond(request, {"html_url": f"https://github.example/comments/{len(pull.comments)}"}, 201)
        comments = [
            {"user": {"login": each["login"]}, "created_at": rfc3339(index)}
            | {key: each[key] for key in each.keys() & {"body", "path", "line"}}
            for index, each in enumerate(pull.comments)
            if ("path" in each) == ("/pulls/" in request.url.path)
        ]
        return self._respond_with_page(request, comments)

    async def files(self, request: Request) -> Response:
        return self._respond_with_page(request, [{"filename": "README.md"}])

    async def set_status(self, request: Request) -> Response:
        pull = self._find_by_head(request.path_params["sha"])
        status = await request.json()
        if pull is None or len(status["description"]) > MAX_DESCRIPTION_LENGTH:
            return self._error_response(422, "Validation Failed")
        pull.statuses = {**(pull.statuses or {}), status["context"]: status["state"]}
        pull.descriptions[status["context"]] = status["description"]
        return self._respond(request, status, 201)

    async def open_pulls(self, request: Request) -> Response:
        pulls = [pull.summary(name) for (name, _), pull in self.pulls.items() if name == self._repository(request)]
        return self._respond_with_page(request, [pull for pull in pulls if pull["state"] == "open"])

    async def pull(self, request: Request) -> Response:
        pull = self._find(request)
        if pull is None:
            return self._error_response(404, "Not Found")
        document = {
            **pull.summary(self._repository(request)),
            "merged": bool(pull.merged),
            "mergeable": pull.mergeable,
            "mergeable_state": pull.mergeable_state,
        }
        return self._respond(request, document)

    async def reviews(self, request: Request) -> Response:
        pull = self._find(request)
        if pull is None:
            return self._error_response(404, "Not Found")
        submitted = [*({"login": name, "state": "APPROVED"} for name in pull.approvals), *pull.reviews]
        reviews = [
            {
                "user": None if review["login"] is None else {"login": review["login"]},
                "state": review["state"],
                "body": review.get("body", ""),
                "commit_id": review.get("commit", pull.first_head),
                "submitted_at": rfc3339(review.get("at", 0)),
                "id": number,
            }
            for number, review in enumerate(submitted, 1)
        ]
        return self._respond_with_page(request, reviews)

    async def permission(self, request: Request) -> Response:
        login, repository = request.path_params["login"], self._repository(request)
        if login.endswith("[bot]"):
            return self._error_response(404, f"{login} is not a user")
        reads = any(login in pull.readers for (name, _), pull in self.pulls.items() if name == repository)
        return self._respond(request, {"permission": "read" if reads else "write"})

    async def graphql(self, request: Request) -> Response:
        """Answer rmctl's two queries: a branch's protection, and whether a pull request's base has a merge queue."""
        if fault := self._next_fault("graphql"):
            return self._respond(request, {"data": None, "errors": [{"message": fault}]})
        variables = (await request.json())["variables"]
        if "ref" in variables:
            return self._respond(request, {"data": {"repository": {"ref": {"refUpdateRule": self.protection}}}})
        repository = "{owner}/{name}".format(**variables)
        pull = self.pulls.get((self.renamed.get(repository, repository), variables["number"]))
        document = pull and {"pullRequest": {"isMergeQueueEnabled": pull.merge_queue}}
        return self._respond(request, {"data": {"repository": document}})

    async def combined_status(self, request: Request) -> Response:
        pull = self._find_by_head(request.path_params["sha"])
        if pull is None or pull.statuses is None:
            return self._error_response(403, "Resource not accessible by integration")
        statuses = [
            {"context": context, "state": state, "description": pull.descriptions.get(context)}
            for context, state in pull.statuses.items()
        ]
        return self._respond_with_page(request, statuses, "statuses")

    async def check_runs(self, request: Request) -> Response:
        pull = self._find_by_head(request.path_params["sha"])
        if pull is None:
            return self._error_response(422, "No commit found for SHA")
        runs = []
        for number, (name, conclusion) in enumerate(pull.runs, pull.number * 1000):
            is_rerunning = pull.rerunning and conclusion == "failure" and name not in pull.external
            reported = None if is_rerunning else conclusion or None
            status = "completed" if reported else "in_progress"
            suite = {"id": -1 if name in pull.external else pull.number}
            if name not in pull.unlisted:
                runs.append(
                    {"id": number, "name": name, "status": status, "conclusion": reported, "check_suite": suite}
                )
        suite = {"id": EARLIER_RUN_ID}
        runs += [
            {"id": number, "name": name, "status": "completed", "conclusion": conclusion, "check_suite": suite}
            for number, (name, conclusion) in enumerate(pull.earlier_checks.items())
        ]
        if pull.rerunning:
            pull.rerunning = False
            pull.checks |= dict.fromkeys(pull.mends, "success")
        return self._respond_with_page(request, runs, "check_runs")

    async def job_log(self, request: Request) -> Response:
        return RedirectResponse(request.url.replace(path=f"/_forge/logs/{request.path_params['id']}"), 302)

    async def download_log(self, request: Request) -> Response:
        return Response(f"job {request.path_params['id']} failed\n", media_type="text/plain")

    async def job(self, request: Request) -> Response:
        number, index = divmod(request.path_params["id"], 1000)
        if number == EARLIER_RUN_ID and self._find_earlier_run(request):
            return self._respond(request, {"id": index, "run_id": number})
        pull = self.pulls.get((self._repository(request), number))
        if pull is None or index >= len(pull.runs) or pull.runs[index][0] in pull.external:
            return self._error_response(404, "Not Found")
        return self._respond(request, {"id": request.path_params["id"], "run_id": number})

    async def workflow_runs(self, request: Request) -> Response:
        """List a commit's workflow runs, newest first. Each has the same ID as its check suite."""
        pull = self._find_by_head(request.query_params["head_sha"])
        if pull is None:
            return self._error_response(404, "Not Found")
        runs = [pull.workflow_run] if pull.checks else []
        if pull.earlier_checks:
            runs.append(pull.earlier_workflow_run)
        return self._respond_with_page(request, runs, "workflow_runs")

    async def workflow_run(self, request: Request) -> Response:
        if request.path_params["number"] == EARLIER_RUN_ID and (run := self._find_earlier_run(request)):
            return self._respond(request, run)
        pull = self._find(request)
        if pull is None:
            return self._error_response(404, "Not Found")
        return self._respond(request, pull.workflow_run)

    async def rerun_failed(self, request: Request) -> Response:
        if request.path_params["number"] == EARLIER_RUN_ID and self._find_earlier_run(request):
            return self._error_response(403, "This workflow run is too old to be rerun")
        pull = self._find(request)
        if pull is None:
            return self._error_response(404, "Not Found")
        if self._next_fault("rerun-failed-jobs"):
            return self._error_response(403, "You have exceeded a secondary rate limit.", {"retry-after": "120"})
        if not pull.completed:
            return self._error_response(403, "This workflow is already running")
        pull.reruns, pull.rerunning = pull.reruns + 1, True
        return self._respond(request, {}, 201)

    async def merge(self, request: Request) -> Response:
        """Merge at most once, and only if the head matches the SHA in the request."""
        pull = self._find(request)
        if pull is None:
            return self._error_response(404, "Not Found")
        body = json.loads(await request.body() or b"{}")
        fault = self._next_fault("merge")
        if fault == "limited":
            return self._error_response(403, "You have exceeded a secondary rate limit.", {"retry-after": "7"})
        if fault == "abuse":
            return self._error_response(
                403, "You have triggered an abuse detection mechanism. Please wait a few minutes."
            )
        if fault and fault != "lost":
            pull.merges.append({**body, "answered": int(fault)})
            return self._error_response(int(fault), "Server Error")
        if pull.merged or pull.closed or pull.mergeable is False:
            code, message = 405, "Pull Request is not mergeable"
        elif pull.draft:
            code, message = 405, "Pull Request is still a draft"
        elif pull.protection and not pull.is_admin:
            code, message = 405, pull.protection
        elif pull.merge_queue and not pull.is_admin:
            code, message = 405, "Changes must be made through the merge queue"
        elif body.get("sha") not in (None, pull.head):
            code, message = 409, "Head branch was modified. Review and try the merge again."
        else:
            code, message = 200, "Pull Request successfully merged"
            pull.merged = hashlib.sha1(f"{pull.number} {pull.head}".encode(), usedforsecurity=False).hexdigest()
        pull.merges.append({**body, "answered": code})
        if code != 200:
            return self._error_response(code, message)
        if fault == "lost":
            return self._error_response(502, "the response was lost")
        return self._respond(request, {"sha": pull.merged, "merged": True, "message": message})

    async def arrange(self, request: Request) -> Response:
        """Create or update a pull request, and return it with the API calls made so far. This is not a GitHub route."""
        key = (self._repository(request), request.path_params["number"])
        if request.method == "PUT":
            changes = json.loads(await request.body())
            current = self.pulls.get(key)
            fields = {} if current is None else vars(current)
            self.pulls[key] = Pull(**{**fields, "number": key[1], **changes})
        pull = self.pulls.get(key)
        return (
            self._error_response(404, "Not Found")
            if pull is None
            else JSONResponse({**vars(pull), "calls": self.calls})
        )

    async def fail_next(self, request: Request) -> Response:
        body = json.loads(await request.body())
        self.remaining = int(body.pop("remaining", self.remaining))
        self.faults |= {name: list(map(str, faults)) for name, faults in body.items()}
        return JSONResponse({})

    def _find(self, request: Request) -> Pull | None:
        return self.pulls.get((self._repository(request), request.path_params["number"]))

    def _find_by_head(self, sha: str) -> Pull | None:
        return next((pull for pull in (*self.pulls.values(), self.base) if pull.head == sha), None)

    def _find_earlier_run(self, request: Request) -> Document | None:
        pulls = (pull for (name, _), pull in self.pulls.items() if name == self._repository(request))
        return next((pull.earlier_workflow_run for pull in pulls if pull.earlier_checks), None)

    def _repository(self, request: Request) -> str:
        return f"{request.path_params['owner']}/{request.path_params['repo']}"

    def _next_fault(self, name: str) -> str:
        queued = self.faults.get(name, [])
        return queued.pop(0) if queued else ""

    def _respond_to_app(self, request: Request, document: Document, code: int = 200) -> Response:
        if request.headers.get("authorization", "").count(".") != 2:
            return self._error_response(401, "A JSON web token could not be decoded")
        return self._respond(request, document, code)

    def _respond_with_page(self, request: Request, items: list[Any], key: str = "") -> Response:
        size = min(int(request.query_params.get("per_page", DEFAULT_PAGE_SIZE)), MAX_PAGE_SIZE)
        number = int(request.query_params.get("page", 1))
        page = items[(number - 1) * size : number * size]
        response = self._respond(request, {"total_count": len(items), key: page} if key else page)
        if number * size < len(items):
            response.headers["link"] = f'<{request.url.include_query_params(page=number + 1)}>; rel="next"'
        return response

    def _respond(self, request: Request, document: Any, code: int = 200) -> Response:
        """Respond with an ETag, which depends on the token. A 304 response does not count towards the rate limit."""
        text = json.dumps(document)
        tagged = text + request.headers.get("authorization", "")
        tag = f'"{hashlib.sha256(tagged.encode()).hexdigest()[:32]}"'
        if request.method == "GET" and request.headers.get("if-none-match") == tag:
            self.calls.append(f"304 {request.url.path}")
            return Response(status_code=304, headers={"etag": tag, **self._limits()})
        self.calls.append(f"{code} {request.url.path}")
        if self.remaining <= 0:
            return self._error_response(403, "API rate limit exceeded")
        self.remaining -= 1
        return Response(text, code, {"etag": tag, **self._limits()}, "application/json; charset=utf-8")

    def _error_response(self, code: int, message: str, headers: Mapping[str, str] = MappingProxyType({})) -> Response:
        return JSONResponse({"message": message, "status": str(code)}, code, {**self._limits(), **headers})

    def _limits(self) -> dict[str, str]:
        return {
            "x-ratelimit-limit": str(RATE_LIMIT),
            "x-ratelimit-remaining": str(max(self.remaining, 0)),
            "x-ratelimit-reset": str(int(time.time()) + HOUR),
        }
