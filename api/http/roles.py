"""The role that each route requires, and the error for callers without it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from rmctl.api.http.problems import Problem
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


class Permission(NamedTuple):
    """The role that a route requires. `verb` completes the sentence "… may not …" in the error."""

    role: str
    verb: str


READ = Permission("viewer", "read this")
COLLECTION = {"GET": Permission("viewer", "list"), "POST": Permission("operator", "create")}
RESOURCE = {
    "GET": Permission("viewer", "get"),
    "PUT": Permission("operator", "update"),
    "PATCH": Permission("operator", "patch"),
    "DELETE": Permission("operator", "delete"),
}
READ_ONLY = {"GET": READ}


def action_permissions(verb: str, permission: Permission) -> dict[str, dict[str, Permission]]:
    """The permission of an action, which is a POST to a path below its resource."""
    paths = (f"{ROOT}/{{plural}}/{{name}}/{verb}", f"{ROOT}/namespaces/{{project}}/{{plural}}/{{name}}/{verb}")
    return {path: {"POST": permission} for path in paths}


PERMISSIONS: Mapping[str, Mapping[str, Permission]] = {
    **dict.fromkeys(
        (
            "/", "/api", "/apis", "/apis/rmctl", ROOT, "/api/v1", "/openapi/v2", "/openapi/v3",
            "/openapi/v3/api/v1", "/openapi/v3/apis/rmctl/v1", "/version", "/metrics",
            "/ui", "/ui/", "/ui/moves", "/ui/fleet", "/ui/runs", "/ui/runs/{run}", "/ui/kinds", "/ui/cost",
            "/ui/{plural}", "/ui/{kind}/{name}",
            "/ui/job/{name}/log", "/ui/job/{name}/log/text",
            f"{ROOT}/server", f"{ROOT}/server/authority", f"{ROOT}/server/members",
            f"{ROOT}/definitions/{{kind}}/schema", f"{ROOT}/events", f"{ROOT}/effects", f"{ROOT}/queue", f"{ROOT}/runs",
            "/api/v1/events", "/api/v1/namespaces/{project}/events",
            "/api/v1/services", "/api/v1/namespaces/{project}/services",
            f"{ROOT}/{{plural}}/{{name}}/why", f"{ROOT}/namespaces/{{project}}/{{plural}}/{{name}}/why",
            f"{ROOT}/{{plural}}/{{name}}/history", f"{ROOT}/namespaces/{{project}}/{{plural}}/{{name}}/history",
            f"{ROOT}/jobs/{{name}}/log", f"{ROOT}/namespaces/{{project}}/jobs/{{name}}/log",
        ),
        READ_ONLY,
    ),
    "/ui/{kind}/{name}/{action}": dict.fromkeys(("GET", "POST"), Permission("operator", "act on this")),
    "/ui/runs/{run}/{action}": dict.fromkeys(("GET", "POST"), Permission("admin", "control runs")),
    "/ui/server/{action}": dict.fromkeys(("GET", "POST"), Permission("admin", "pause the server")),
    f"{ROOT}/{{plural}}": COLLECTION,
    f"{ROOT}/namespaces/{{project}}/{{plural}}": COLLECTION,
    f"{ROOT}/{{plural}}/{{name}}": RESOURCE,
    f"{ROOT}/namespaces/{{project}}/{{plural}}/{{name}}": RESOURCE,
    f"{ROOT}/batch": {"POST": Permission("operator", "apply")},
    f"{ROOT}/plan": {"POST": Permission("viewer", "plan")},
    f"{ROOT}/undo": {"POST": Permission("operator", "undo changes")},
    f"{ROOT}/decisions/{{event}}": READ_ONLY,
    "/api/v1/nodes": {"GET": READ, **dict.fromkeys(("POST", "PUT", "DELETE"), READ)},
    "/api/v1/nodes/{name}": {
        "GET": READ,
        "PATCH": Permission("operator", "cordon"),
        **dict.fromkeys(("POST", "PUT", "DELETE"), READ),
    },
    **dict.fromkeys(
        (
            "/api/v1/pods", "/api/v1/namespaces/{project}/pods", "/api/v1/namespaces/{project}/pods/{name}",
            "/api/v1/namespaces", "/api/v1/namespaces/{project}",
        ),
        dict.fromkeys(("GET", "POST", "PUT", "PATCH", "DELETE"), READ),
    ),
    **action_permissions("reconcile", Permission("operator", "reconcile")),
    **action_permissions("removal", Permission("admin", "force the removal of")),
    **action_permissions("exec", Permission("admin", "run commands in")),
    f"{ROOT}/nodes/drain": {"POST": Permission("operator", "drain nodes")},
    f"{ROOT}/nodes/interrupt": {"POST": Permission("operator", "interrupt nodes")},
    f"{ROOT}/nodes/uncordon": {"POST": Permission("operator", "uncordon nodes")},
    f"{ROOT}/runs/control": {"POST": Permission("admin", "control runs")},
    f"{ROOT}/definitions/workbench": {"POST": Permission("admin", "run definitions")},
    f"{ROOT}/effects/resolve": {"POST": Permission("admin", "resolve effects")},
    f"{ROOT}/queue/rebuild": {"POST": Permission("admin", "rebuild the queue")},
    f"{ROOT}/server/hold": {"GET": READ, "POST": Permission("admin", "hold effects")},
    f"{ROOT}/server/resume": {"POST": Permission("admin", "resume effects")},
    f"{ROOT}/audit/capacity": READ_ONLY,
    f"{ROOT}/audit/records": READ_ONLY,
    f"{ROOT}/backup": {"GET": READ, "POST": Permission("admin", "make backups")},
    f"{ROOT}/backup/kept": {"POST": Permission("admin", "make backups")},
    SECRETS: {"GET": Permission("operator", "list secrets")},
    f"{SECRETS}/{{name}}": {"DELETE": Permission("operator", "delete secrets")},
    f"{SECRETS}/{{name}}/{{key}}": {
        "PUT": Permission("operator", "set secrets"),
        "DELETE": Permission("operator", "delete secrets"),
    },
    f"{ROOT}/diagnosis": {"GET": Permission("admin", "diagnose the server")},
    f"{ROOT}/server/stop": {"POST": Permission("admin", "stop the server")},
    f"{ROOT}/tokens": {"POST": Permission("admin", "issue join tokens")},
    f"{ROOT}/tokens/users": {"GET": Permission("admin", "list tokens"), "POST": Permission("admin", "issue tokens")},
    f"{ROOT}/tokens/users/{{name}}": {"DELETE": Permission("admin", "revoke tokens")},
    **dict.fromkeys(
        (f"{ROOT}/{{plural}}/{{name}}/scale", f"{ROOT}/namespaces/{{project}}/{{plural}}/{{name}}/scale"),
        dict.fromkeys(("GET", "PUT", "PATCH"), READ),
    ),
    **{path: {"POST": Permission("viewer", "review access")} for path in (ACCESS_REVIEWS, RULES_REVIEWS, USER_REVIEWS)},
    f"{ROOT}/tokens/pages": {"POST": Permission("viewer", "open the web pages")},
}  # fmt: skip
UNLISTED = Permission("admin", "use this")
"""Of a route that is missing from the table."""


def need(path: str, method: str) -> Permission:
    """The permission for a route, by its path template. HEAD needs the same as GET."""
    methods = PERMISSIONS.get(path, {})
    return methods.get("GET" if method == "HEAD" else method, UNLISTED)


def allows(caller: Caller, permission: Permission) -> bool:
    return caller.role in ROLES and ROLES.index(caller.role) >= ROLES.index(permission.role)


def refusal(caller: Caller, permission: Permission, plural: str = "") -> Problem:
    """The error for a missing permission; `plural` is the kind that the request is about."""
    verb = f"{permission.verb.removesuffix(' this')} {plural}" if plural else permission.verb
    return Problem(
        403, "Forbidden", f'{caller.role} "{caller.name}" may not {verb}: this requires the role {permission.role}'
    )
