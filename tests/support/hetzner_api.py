"""The servers of the Hetzner Cloud API, with the validation, pagination and errors that its reference describes."""

from __future__ import annotations

import itertools
import re
from collections import deque
from dataclasses import dataclass, field
from typing import Any

from werkzeug.wrappers import Request, Response

TOKEN = "hetzner0token0of0the0tests".ljust(64, "x")
LABEL_NAME = r"[a-zA-Z0-9]([\w.-]{0,61}[a-zA-Z0-9])?"
LABEL_KEY = re.compile(rf"(?!hetzner\.cloud/)([a-z0-9.-]{{1,253}}/)?{LABEL_NAME}", re.ASCII)
LABEL_VALUE = re.compile(f"({LABEL_NAME})?", re.ASCII)
HOST_NAME = re.compile(r"(?!-)[a-zA-Z0-9.-]{1,63}(?<!-)")
MAX_USER_DATA_BYTES, MAX_PER_PAGE = 32 * 1024, 50
REFERENCES = {
    "server_type": ("cx23", "cx33"),
    "image": ("debian-12", "ubuntu-24.04"),
    "location": ("fsn1", "nbg1"),
    "ssh_keys": ("ops",),
    "networks": (4711,),
    "firewalls": ({"firewall": 38},),
}
OTHER_FIELDS = ("name", "labels", "user_data", "start_after_create")
STATUSES = {
    "unauthorized": 401,
    "token_readonly": 401,
    "resource_limit_exceeded": 403,
    "not_found": 404,
    "uniqueness_error": 409,
    "resource_unavailable": 412,
    "invalid_input": 422,
    "locked": 423,
    "protected": 423,
    "server_error": 500,
    "timeout": 504,
}


class ApiError(Exception):
    def __init__(self, code: str, message: str = "") -> None:
        super().__init__(message or code.replace("_", " "))
        self.code = code


@dataclass
class HetznerApi:
    """A WSGI application. A server is locked while it initializes, which ends with the next listing."""

    servers: dict[int, dict[str, Any]] = field(default_factory=dict)
    errors_before: deque[str] = field(default_factory=deque)
    """The errors of the next writes, which have no effect."""
    errors_after: deque[str] = field(default_factory=deque)
    """The errors of the next writes, which take effect nevertheless."""
    user_data: dict[int, str] = field(default_factory=dict)
    ids: itertools.count[int] = field(default_factory=lambda: itertools.count(100_000_001))

    def __call__(self, environ: dict[str, Any], start_response: Any) -> Any:
        try:
            status, body = self._respond(Request(environ))
        except ApiError as error:
            status, body = STATUSES[error.code], {"error": {"code": error.code, "message": str(error), "details": {}}}
        response = Response(status=status, content_type="application/json")
        response.set_data(response.json_module.dumps(body))
        return response(environ, start_response)

    def add(self, name: str, location: str = "fsn1", server_type: str = "cx23", **fields: Any) -> dict[str, Any]:
        server_id = next(self.ids)
        self.servers[server_id] = {
            "id": server_id,
            "name": name,
            "status": "initializing",
            "location": {"id": 1, "name": location},
            "server_type": {"id": 114, "name": server_type},
            "labels": {},
            **fields,
        }
        return self.servers[server_id]

    def _respond(self, request: Request) -> tuple[int, dict[str, Any]]:
        if request.headers.get("Authorization") != f"Bearer {TOKEN}":
            raise ApiError("unauthorized", "unable to authenticate")
        if (request.method, request.path) == ("GET", "/servers"):
            return 200, self._list(request)
        if self.errors_before:
            raise ApiError(self.errors_before.popleft())
        if (request.method, request.path) == ("POST", "/servers"):
            result = 201, self._create(request.get_json())
        elif request.method == "DELETE" and (path := re.fullmatch(r"/servers/(\d+)", request.path)):
            result = 200, self._delete(int(path[1]))
        else:
            raise ApiError("not_found")
        if self.errors_after:
            raise ApiError(self.errors_after.popleft())
        return result

    def _list(self, request: Request) -> dict[str, Any]:
        query = request.args
        if query.keys() - {"label_selector", "page", "per_page"}:
            raise ApiError("invalid_input", "the mock does not implement this parameter")
        page, size = int(query.get("page", 1)), min(int(query.get("per_page", 25)), MAX_PER_PAGE)
        key = query.get("label_selector")
        if key is not None and not LABEL_KEY.fullmatch(key):
            raise ApiError("invalid_input", "the mock implements only selectors that test for a key")
        for server in self.servers.values():
            if server["status"] == "initializing":
                server["status"] = "off" if self.user_data.get(server["id"], "").endswith("poweroff\n") else "running"
        matches = [server for server in self.servers.values() if key is None or key in server["labels"]]
        pagination = {"page": page, "per_page": size, "next_page": page + 1 if len(matches) > page * size else None}
        return {"servers": matches[(page - 1) * size : page * size], "meta": {"pagination": pagination}}

    def _create(self, body: dict[str, Any]) -> dict[str, Any]:
        if invalid := _find_invalid_field(body):
            raise ApiError("invalid_input", f"invalid input in field '{invalid}'")
        if any(server["name"] == body["name"] for server in self.servers.values()):
            raise ApiError("uniqueness_error", "server name is already used")
        server = self.add(
            body["name"], body.get("location", "nbg1"), body["server_type"], labels=body.get("labels", {})
        )
        self.user_data[server["id"]] = body.get("user_data", "")
        return {"server": server, "action": _action("create_server"), "next_actions": [], "root_password": None}

    def _delete(self, server_id: int) -> dict[str, Any]:
        if server_id not in self.servers:
            raise ApiError("not_found", "server not found")
        if self.servers[server_id]["status"] == "initializing":
            raise ApiError("locked", "cannot perform operation because server is locked")
        del self.servers[server_id]
        return {"action": _action("delete_server")}


def _find_invalid_field(body: dict[str, Any]) -> str | None:
    for name in ({"name", "server_type", "image"} - body.keys()) | (body.keys() - {*REFERENCES, *OTHER_FIELDS}):
        return name
    for name, known in REFERENCES.items():
        values = body.get(name, [])
        if any(value not in known for value in (values if isinstance(values, list) else [values])):
            return name
    if not HOST_NAME.fullmatch(body["name"]):
        return "name"
    if not all(
        LABEL_KEY.fullmatch(key) and LABEL_VALUE.fullmatch(text) for key, text in body.get("labels", {}).items()
    ):
        return "labels"
    return "user_data" if len(body.get("user_data", "").encode()) > MAX_USER_DATA_BYTES else None


def _action(command: str) -> dict[str, Any]:
    return {"id": 1, "command": command, "status": "running", "progress": 0, "resources": [], "error": None}
