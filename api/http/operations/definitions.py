"""`/apis/rmctl/v1/definitions`: schemas and development sessions for custom kinds."""

from __future__ import annotations

import asyncio
from pathlib import Path

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import messages
from rmctl.api.http.envelope import DEFAULT_PROJECT, printable, quoted
from rmctl.api.http.middleware import is_unix_socket
from rmctl.api.http.openapi import schemas
from rmctl.api.http.problems import Problem, bad_request
from rmctl.api.http.resources.endpoints import ROOT, RouteGroup
from rmctl.controllers.definitions.runner_pool import DevSessionRejected
from rmctl.resources.kind import Undefined
from rmctl.resources.names import KIND, Ref
from rmctl.resources.registry import BUILT_IN, resolve, stored_name
from rmctl.store import queue, resources
from rmctl.store.db.transaction import Tx


class DefinitionRoutes(RouteGroup):
    """The routes for custom kind schemas and `rmctl server --dev`.

    A development session runs the caller's code, so it can be started only over the Unix socket.
    """

    def routes(self) -> list[Route]:
        return [
            Route(f"{ROOT}/definitions/workbench", self.start_session, methods=["POST"]),
            Route(f"{ROOT}/definitions/{{kind}}/schema", self.schema, methods=["GET"]),
        ]

    async def schema(self, request: Request) -> Response:
        """Return a custom kind's schema in one project, as an OpenAPI document fragment."""
        kind, project = resolve(request.path_params["kind"]), request.query_params.get("project") or DEFAULT_PROJECT
        if self._services.shape is None or not KIND.fullmatch(kind) or kind in BUILT_IN:
            raise Problem(404, "NotFound", f'no file defines the kind "{printable(kind)}"')
        shape = await asyncio.to_thread(self._services.shape, Ref(kind, "", project))
        by_name = {schemas.META: schemas.metadata(), **schemas.schemas(shape)}
        return messages.json_response({"kind": "Schema", "apiVersion": "rmctl/v1", "components": {"schemas": by_name}})

    async def start_session(self, request: Request) -> Response:
        body = await messages.unvalidated_document(request)
        fields = body if isinstance(body, dict) else {}
        kind, project = fields.get("kind"), fields.get("project", DEFAULT_PROJECT)
        if not isinstance(kind, str) or not KIND.fullmatch(kind):
            raise bad_request(f"kind: expected a custom kind name, got {quoted(kind)}")
        if not isinstance(project, str):
            raise bad_request(f"project: expected a string, got {quoted(project)}")
        for name in ("file", "socket"):
            if not isinstance(fields.get(name), str) or not Path(fields[name]).is_absolute():
                raise bad_request(f"{name}: expected an absolute path")
        if self._services.attach_dev_session is None or not is_unix_socket(request.scope):
            raise Problem(
                403, "Forbidden", f"{printable(kind)}: a development session requires the server's Unix socket"
            )
        kind = stored_name(kind)
        try:
            await asyncio.to_thread(
                self._services.attach_dev_session, Ref(kind, "", project), Path(fields["file"]), Path(fields["socket"])
            )
        except DevSessionRejected as error:
            raise Problem(409, "Conflict", str(error), hint=error.hint) from None
        except Undefined as error:
            raise Problem(422, "Invalid", str(error), hint=error.hint) from None
        reconciled = await self._threads.write(lambda tx: _reconcile_all(tx, kind, project))
        return messages.json_response({"kind": "Workbench", "apiVersion": "rmctl/v1", "woken": reconciled})


def _reconcile_all(tx: Tx, kind: str, project: str) -> int:
    existing = resources.list_all(tx, kind, project)
    for resource in existing:
        queue.enqueue(tx, resource.ref)
    return len(existing)
