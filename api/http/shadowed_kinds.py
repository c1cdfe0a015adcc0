"""Routes the requests for a kind's name to the custom kind that shadows it, or to the built-in kind."""

from __future__ import annotations

import re

from starlette.datastructures import Headers
from starlette.types import ASGIApp, Receive, Scope, Send

from rmctl.api.http.middleware import raw_path
from rmctl.resources import registry
from rmctl.resources.names import BUILT_IN_PREFIX, STORED_NAMES_HEADER

PLURAL_IN_PATH = re.compile(r"^(/apis/rmctl/v1/(?:namespaces/[^/]+/)?)([a-z-]+)(?=/|$)")
KIND_IN_QUERY = re.compile(r"((?:^|&)for=)([a-z-]+)(?=/|%2[Ff])")


class ShadowedKindsMiddleware:
    """Replaces the kind in the path, and in the `for` parameter of records, with its stored name."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and _needs_resolving(scope):
            path = PLURAL_IN_PATH.sub(_resolved, raw_path(scope))
            query = KIND_IN_QUERY.sub(_resolved, scope["query_string"].decode("latin-1"))
            scope = {**scope, "path": path, "raw_path": path.encode("latin-1"), "query_string": query.encode("latin-1")}
        await self._app(scope, receive, send)


def _needs_resolving(scope: Scope) -> bool:
    return bool(registry.SHADOWED or BUILT_IN_PREFIX in scope["path"]) and STORED_NAMES_HEADER not in Headers(
        scope=scope
    )


def _resolved(found: re.Match[str]) -> str:
    return found[1] + registry.resolve(found[2])
