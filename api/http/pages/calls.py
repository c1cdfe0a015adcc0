"""In-process API calls from the web UI, subject to the same authorization and auditing as any other request."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Mapping
from typing import Any, NamedTuple
from urllib.parse import urlencode

from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import Message, Receive, Scope, Send

from rmctl.api.http import messages
from rmctl.api.http.problems import Problem

USER_AGENT = b"rmctl-pages"
JSON = b"application/json"
MERGE_PATCH = b"application/merge-patch+json"
WARNING = re.compile(r'299 - "((?:[^"\\]|\\.)*)"')
NO_QUERY: Mapping[str, str] = {}


class ApiResponse(NamedTuple):
    """An API response. `body` is None if the content is not JSON."""

    headers: Mapping[str, str]
    content: bytes
    body: Any
    warnings: tuple[str, ...] = ()


async def call(
    request: Request,
    method: str,
    path: str,
    body: Any = None,
    *,
    query: Mapping[str, str] = NO_QUERY,
    media: bytes = JSON,
) -> ApiResponse:
    """Call an API route as the caller of `request`. Raises a problem if the route returns an error."""
    content = b"" if body is None else json.dumps(body).encode()
    unread = [content]
    started: list[Message] = []
    parts: list[bytes] = []

    async def receive() -> Message:
        """Return the body once, then block until cancelled, so that the route never sees a disconnect."""
        if unread:
            return {"type": "http.request", "body": unread.pop(), "more_body": False}
        await asyncio.Event().wait()
        raise AssertionError("unreachable: the event is never set")

    async def send(message: Message) -> None:
        if message["type"] == "http.response.start":
            started.append(message)
        else:
            parts.append(message.get("body", b""))

    try:
        await request.app.router(_api_scope(request, method, path, query, media), receive, send)
    except ClientDisconnect:  # the browser left during a dry run
        raise
    except Exception as error:
        raise messages.problem_of(error) from error
    headers = {name.decode("latin-1").lower(): value.decode("latin-1") for name, value in started[0]["headers"]}
    data = b"".join(parts)
    document = json.loads(data) if data and headers.get("content-type", "").startswith("application/json") else None
    if started[0]["status"] >= 400:
        raise _problem(started[0]["status"], document)
    warning_headers = (value.decode("latin-1") for name, value in started[0]["headers"] if name.lower() == b"warning")
    warnings = [re.sub(r"\\(.)", r"\1", text) for value in warning_headers for text in WARNING.findall(value)]
    return ApiResponse(headers, data, document, tuple(warnings))


def _problem(status: int, body: Any) -> Problem:
    fields = body if isinstance(body, dict) else {}
    reason, message = str(fields.get("reason") or "Failed"), str(fields.get("message") or "the request failed")
    return Problem(status, reason, message, hint=str((fields.get("details") or {}).get("hint", "")))


class ForwardedResponse(Response):
    """Streams an API route's response as the response to a page request."""

    def __init__(self, request: Request, path: str, query: Mapping[str, str], headers: Mapping[str, str]) -> None:
        super().__init__()
        self._request = request
        self._path = path
        self._query = query
        self._extra_headers = [
            (name.lower().encode(), value.encode("latin-1", "replace")) for name, value in headers.items()
        ]

    async def __call__(self, _scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                message = {**message, "headers": [*message["headers"], *self._extra_headers]}
            await send(message)

        scope = _api_scope(self._request, "GET", self._path, self._query, JSON)
        await self._request.app.router(scope, receive, send_with_headers)


def _api_scope(request: Request, method: str, path: str, query: Mapping[str, str], media: bytes) -> Scope:
    inherited = {
        key: request.scope[key] for key in ("type", "asgi", "http_version", "server", "client", "scheme", "app")
    }
    return {
        **inherited,
        "method": method,
        "path": path,
        "raw_path": path.encode(),
        "root_path": "",
        "query_string": urlencode({name: value for name, value in query.items() if value}).encode(),
        "headers": [(b"content-type", media), (b"accept", JSON), (b"user-agent", USER_AGENT)],
        "state": {"caller": messages.caller(request), "browser_receive": request.receive},
    }
