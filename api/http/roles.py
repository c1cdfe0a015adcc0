"""The access table: the role that each route requires, its reach across projects, and whether it has dry runs.

`guard` enforces the table. The defaults are the restrictive ones, so a route that declares nothing is safe.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from typing import NamedTuple

from rmctl.api.http.problems import Denied
from rmctl.api.http.services import Caller

ROOT = "/apis/rmctl/v1"
SECRETS = f"{ROOT}/namespaces/{{project}}/secrets"
ACCESS_REVIEWS = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
RULES_REVIEWS = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews"
USER_REVIEWS = "/apis/authentication.k8s.io/v1/selfsubjectreviews"
ROLES = ("viewer", "operator", "admin")
"""From the least rights to the most; each role includes those before it. Nodes have the role `agent` and no rights."""
OPEN = ("/healthz", "/livez", "/readyz", "/ui/static/{name}", "/webhooks/{project}/{name}")
"""Open to everyone who can reach a listener. The static files are public since the login error needs its style."""


class Reach(Enum):
    """How a route relates to projects, which decides whether a token that is limited to projects may call it."""

    FLEET = auto()
    """It concerns the whole fleet, and is closed to limited tokens."""
    NO_PROJECT = auto()
    """It reveals and changes nothing in any project."""
    PATH = auto()
    """It concerns one project: the one in the path, or else `default`."""
    QUERY = auto()
    """It concerns one project: the one in the query, or else `default`."""
    FILTERED = auto()
    """It spans projects. The route limits its results and writes to the caller's, with the functions of `projects`."""


class Permission(NamedTuple):
    """The declaration of a route. `verb` completes the sentence "… may not …" in the error."""

    role: str
    verb: str
    reach: Reach = Reach.FLEET
    dry_run: bool = False
    """Whether the route stores nothing when a request has `dryRun`. Otherwise such a request is refused."""
    redacts: bool = False
    """Whether the route passes nodes and pools through `projects.redact`, so that limited tokens may read them."""

    def action(self, plural: str) -> str:
        """The verb with the kind that the request is about, if there is one."""
        return f"{self.verb.removesuffix(' this')} {plural}" if plural else self.verb


COLLECTION = {
    "GET": Permission("viewer", "list", Reach.FILTERED),
    "POST": Permission("operator", "create", Reach.FILTERED, dry_run=True),
}
RESOURCE = {
    "GET": Permission("viewer", "get", Reach.PATH, redacts=True),
    "PUT": Permission("operator", "update", Reach.PATH, dry_run=True),
    "PATCH": Permission("operator", "patch", Reach.PATH, dry_run=True),
    "DELETE": Permission("operator", "delete", Reach.PATH, dry_run=True),
}
READ = Permission("viewer", "read this")
UNSUPPORTED = Permission("viewer", "read this", Reach.NO_PROJECT, dry_run=True)
"""For routes that only explain why rmctl does not support a request."""


def _readable(reach: Reach, *paths: str) -> dict[str, dict[str, Permission]]:
    return {path: {"GET": READ._replace(reach=reach)} for path in paths}


def action_paths(name: str) -> tuple[str, str]:
    """The paths of an action on one resource, without a project and with one."""
    return f"{ROOT}/{{plural}}/{{name}}/{name}", f"{ROOT}/namespaces/{{project}}/{{plural}}/{{name}}/{name}"


def _action(name: str, role: str, verb: str) -> dict[str, dict[str, Permission]]:
    """An action is a POST to a path below its resource."""
    return {path: {"POST": Permission(role, verb, Reach.PATH)} for path in action_paths(name)}


PERMISSIONS: Mapping[str, Mapping[str, Permission]] = {
    **_readable(
        Reach.NO_PROJECT,
        "/", "/api", "/apis", "/apis/rmctl", ROOT, "/api/v1", "/openapi/v2", "/openapi/v3",
        "/openapi/v3/api/v1", "/openapi/v3/apis/rmctl/v1", "/version", f"{ROOT}/server", f"{ROOT}/server/authority",
        "/api/v1/services", "/api/v1/namespaces/{project}/services",
    ),
    **_readable(
        Reach.FLEET,
        "/metrics", "/ui/moves", "/ui/fleet", "/ui/cost", f"{ROOT}/server/members", f"{ROOT}/decisions/{{event}}",
        f"{ROOT}/audit/capacity", f"{ROOT}/audit/records",
    ),
    **_readable(
        Reach.FILTERED,
        "/ui", "/ui/", "/ui/runs", "/ui/runs/{run}", "/ui/kinds", "/ui/{plural}",
        f"{ROOT}/events", f"{ROOT}/effects", f"{ROOT}/queue", f"{ROOT}/runs",
        "/api/v1/events", "/api/v1/namespaces/{project}/events",
    ),
    **_readable(
        Reach.QUERY,
        "/ui/{kind}/{name}", "/ui/job/{name}/log", "/ui/job/{name}/log/text", f"{ROOT}/definitions/{{kind}}/schema",
    ),
    **_readable(
        Reach.PATH,
        *action_paths("why"), *action_paths("history"),
        f"{ROOT}/jobs/{{name}}/log", f"{ROOT}/namespaces/{{project}}/jobs/{{name}}/log",
    ),
    "/ui/{kind}/{name}/{action}": dict.fromkeys(("GET", "POST"), Permission("operator", "act on this", Reach.QUERY)),
    "/ui/runs/{run}/{action}": dict.fromkeys(("GET", "POST"), Permission("admin", "control runs", Reach.FILTERED)),
    "/ui/server/{action}": dict.fromkeys(("GET", "POST"), Permission("admin", "pause the server")),
    f"{ROOT}/{{plural}}": COLLECTION,
    f"{ROOT}/namespaces/{{project}}/{{plural}}": COLLECTION,
    f"{ROOT}/{{plural}}/{{name}}": RESOURCE,
    f"{ROOT}/namespaces/{{project}}/{{plural}}/{{name}}": RESOURCE,
    f"{ROOT}/batch": {"POST": Permission("operator", "apply", Reach.FILTERED, dry_run=True)},
    f"{ROOT}/plan": {"POST": Permission("viewer", "plan", Reach.FILTERED, dry_run=True)},
    f"{ROOT}/undo": {"POST": Permission("operator", "undo changes", Reach.FILTERED, dry_run=True)},
    f"{ROOT}/undo/guards/{{id}}": {"GET": READ._replace(reach=Reach.FILTERED)},
    "/api/v1/nodes": {"GET": READ, **dict.fromkeys(("POST", "PUT", "DELETE"), UNSUPPORTED)},
    "/api/v1/nodes/{name}": {
        "GET": READ,
        "PATCH": Permission("operator", "cordon", dry_run=True),
        **dict.fromkeys(("POST", "PUT", "DELETE"), UNSUPPORTED),
    },
    **dict.fromkeys(
        (
            "/api/v1/pods", "/api/v1/namespaces/{project}/pods", "/api/v1/namespaces/{project}/pods/{name}",
            "/api/v1/namespaces", "/api/v1/namespaces/{project}",
        ),
        dict.fromkeys(("GET", "POST", "PUT", "PATCH", "DELETE"), UNSUPPORTED),
    ),
    **_action("reconcile", "operator", "reconcile"),
    **_action("promote", "operator", "promote"),
    **_action("removal", "admin", "force the removal of"),
    **_action("exec", "admin", "run commands in"),
    f"{ROOT}/nodes/drain": {"POST": Permission("operator", "drain nodes", dry_run=True)},
    f"{ROOT}/nodes/interrupt": {"POST": Permission("operator", "interrupt nodes")},
    f"{ROOT}/nodes/uncordon": {"POST": Permission("operator", "uncordon nodes", dry_run=True)},
    f"{ROOT}/runs/control": {"POST": Permission("admin", "control runs", Reach.FILTERED)},
    f"{ROOT}/definitions/workbench": {"POST": Permission("admin", "run definitions")},
    f"{ROOT}/effects/resolve": {"POST": Permission("admin", "resolve effects")},
    f"{ROOT}/queue/rebuild": {"POST": Permission("admin", "rebuild the queue")},
    f"{ROOT}/server/hold": {"GET": READ._replace(reach=Reach.NO_PROJECT), "POST": Permission("admin", "hold effects")},
    f"{ROOT}/server/resume": {"POST": Permission("admin", "resume effects")},
    f"{ROOT}/backup": {"GET": READ, "POST": Permission("admin", "make backups")},
    f"{ROOT}/backup/kept": {"POST": Permission("admin", "make backups")},
    SECRETS: {"GET": Permission("operator", "list secrets", Reach.PATH)},
    f"{SECRETS}/{{name}}": {"DELETE": Permission("operator", "delete secrets", Reach.PATH)},
    f"{SECRETS}/{{name}}/{{key}}": {
        "PUT": Permission("operator", "set secrets", Reach.PATH),
        "DELETE": Permission("operator", "delete secrets", Reach.PATH),
    },
    f"{ROOT}/diagnosis": {"GET": Permission("admin", "diagnose the server")},
    f"{ROOT}/server/stop": {"POST": Permission("admin", "stop the server")},
    f"{ROOT}/tokens": {"POST": Permission("admin", "issue join tokens")},
    f"{ROOT}/tokens/users": {"GET": Permission("admin", "list tokens"), "POST": Permission("admin", "issue tokens")},
    f"{ROOT}/tokens/users/{{name}}": {"DELETE": Permission("admin", "revoke tokens")},
    **dict.fromkeys(action_paths("scale"), dict.fromkeys(("GET", "PUT", "PATCH"), UNSUPPORTED)),
    **{
        path: {"POST": Permission("viewer", "review access", Reach.NO_PROJECT, dry_run=True)}
        for path in (ACCESS_REVIEWS, RULES_REVIEWS, USER_REVIEWS)
    },
    f"{ROOT}/tokens/pages": {"POST": Permission("viewer", "open the web pages", Reach.NO_PROJECT)},
}  # fmt: skip
UNLISTED = Permission("admin", "use this")
"""Of a route that is missing from the table."""


def need(path: str, method: str) -> Permission:
    """The permission for a route, by its path template. HEAD needs the same as GET."""
    methods = PERMISSIONS.get(path, {})
    return methods.get("GET" if method == "HEAD" else method, UNLISTED)


def allows(caller: Caller, permission: Permission) -> bool:
    return caller.role in ROLES and ROLES.index(caller.role) >= ROLES.index(permission.role)


def refusal(caller: Caller, permission: Permission, plural: str = "") -> Denied:
    """The error for a missing role; `plural` is the kind that the request is about."""
    action = permission.action(plural)
    return Denied(f'{caller.role} "{caller.name}" may not {action}: this requires the role {permission.role}')
