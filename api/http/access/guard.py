"""Enforces the role, project and dry-run rules declared in `roles` before every route."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import wraps

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import messages
from rmctl.api.http.access import personal, projects, roles
from rmctl.api.http.access.audit import DeniedRequestLog
from rmctl.api.http.access.roles import Permission, Reach
from rmctl.api.http.envelope import DEFAULT_PROJECT, printable
from rmctl.api.http.problems import Denied, Problem, bad_request
from rmctl.api.http.requester import Requester, on_behalf_of
from rmctl.api.http.services import Caller
from rmctl.resources.kind import Kind
from rmctl.resources.registry import kind_named, kind_of_plural

Endpoint = Callable[[Request], Awaitable[Response]]
SAFE_METHODS = ("GET", "HEAD")


def guarded(route: Route, refused_requests: DeniedRequestLog) -> Route:
    """Wrap a route in its access checks.

    A route that is not listed in `roles` is admin-only, denies project-scoped tokens, and rejects dry runs.
    """
    endpoint: Endpoint = route.endpoint

    @wraps(endpoint)
    async def checked(request: Request) -> Response:
        permission = roles.permission_for(route.path, request.method)
        if route.path in roles.PUBLIC_PATHS:
            await _check_dry_run(request, permission, in_body=False)  # a webhook's body is sender-defined
            return await endpoint(request)
        if request.state.caller is None:  # with another method, a public path can match a generic route
            raise Problem(401, "Unauthorized", "a valid token is required")
        caller = messages.caller(request)
        try:
            authorize(caller, permission, request.path_params, request.query_params)
            await _check_dry_run(request, permission, in_body=not permission.streams)
            with on_behalf_of(Requester(caller.name, getattr(request.state, "browser_receive", request.receive))):
                return await endpoint(request)
        except Denied as denied:
            await refused_requests.record_authenticated(caller, denied.message, request.method, request.url.path)
            raise

    return Route(route.path, checked, methods=list(route.methods) if route.methods else None)


def authorize(caller: Caller, permission: Permission, path: Mapping[str, str], query: Mapping[str, str]) -> None:
    """Check the caller's access, given the request's path and query parameters. Raises Denied."""
    plural = printable(path.get("plural", ""))
    kind = kind_of_plural(path["plural"]) if "plural" in path else kind_named(path.get("kind", ""))
    if not roles.allows(caller, permission, "" if kind is None else kind.name):
        raise roles.denied(caller, permission, plural)
    _check_reach(caller, permission, kind, path, query)
    if permission.role != "viewer" and permission.reach in (Reach.PATH, Reach.QUERY):
        project = (path if permission.reach is Reach.PATH else query).get("project", "")
        if kind is not None and kind.namespaced:
            personal.check_kind(caller, project, kind.name)
        if not permission.oversees:
            personal.check_owner(caller, project, permission.action(plural))


def _check_reach(
    caller: Caller, permission: Permission, kind: Kind | None, path: Mapping[str, str], query: Mapping[str, str]
) -> None:
    if not caller.is_limited or permission.reach is Reach.NO_PROJECT:
        return
    if permission.reach is Reach.FLEET:
        raise projects.denied(caller, permission.action(printable(path.get("plural", ""))))
    if permission.reach is Reach.FILTERED:
        # The route always filters its results. This check only turns a confusingly empty list into an error.
        subject = kind_named(query.get("for", "").partition("/")[0])
        project = path.get("project") or (query.get("project") if subject is None or subject.namespaced else None)
        if project:
            projects.check_project(caller, project)
        return
    if kind is not None and not kind.namespaced:
        is_redacted = permission.redacts and kind.name in projects.SHARED_KINDS
        if not is_redacted:
            raise projects.denied(caller, permission.action(kind.plural))
        return
    source = path if permission.reach is Reach.PATH else query
    projects.check_project(caller, source.get("project") or DEFAULT_PROJECT)


async def _check_dry_run(request: Request, permission: Permission, *, in_body: bool) -> None:
    """Raise a 400 problem if a dry run is requested on a route that does not support dry runs."""
    if request.method in SAFE_METHODS:
        return
    values = request.query_params.getlist("dryRun")
    if len(set(values)) > 1:
        raise bad_request("dryRun: specified more than once with conflicting values")
    if not permission.dry_run and (any(values) or (in_body and await body_requests_dry_run(request))):
        raise bad_request(
            f"dryRun: {request.method} {printable(request.url.path)} does not support dry runs; nothing was changed",
            hint="omit dryRun to execute the request",
        )


async def body_requests_dry_run(request: Request) -> bool:
    """Detect `dryRun` in the body: kubectl sends it there for a DELETE, and several routes ignore unknown fields."""
    body = await messages.body(request)
    if b"dryRun" not in body:
        return False
    with suppress(Problem):  # the route reports a malformed body
        document = await messages.parse(body, messages.media_type(request))
        return isinstance(document, dict) and bool(document.get("dryRun"))
    return False
