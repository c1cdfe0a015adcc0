"""`/apis/rmctl/v1/definitions`: the schema of a custom kind, and development sessions that reconcile it."""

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
from rmctl.controllers.definitions.runner_pool import NotLent
from rmctl.resources.kind import Undefined
from rmctl.resources.names import KIND, Ref
from rmctl.resources.registry import BUILT_IN, resolve, stored_name
from rmctl.store import queue, resources
from rmctl.store.db.transaction import Tx


class DefinitionRoutes(RouteGroup):
    """The schemas of custom kinds, and `rmctl server --dev`.

    Only users of the unix socket may start a development session, since it runs code of theirs.
    """

    def routes(self) -> list[Route]:
        return [
            Route(f"{ROOT}/definitions/workbench", self.start_session, methods=["POST"]),
            Route(f"{ROOT}/definitions/{{kind}}/schema", self.schema, methods=["GET"]),
        ]

    async def schema(self, request: Request) -> Response:
        """The schema of a custom kind in one project, as part of an OpenAPI document."""
        kind, project = resolve(request.path_params["kind"]), request.query_params.get("project") or DEFAULT_PROJECT
        if self._services.shape is None or not KIND.fullmatch(kind) or kind in BUILT_IN:
            raise Problem(404, "NotFound", f'no file defines the kind "{printable(kind)}"')
        shape = await asyncio.to_thread(self._services.shape, Ref(kind, "", project))
        found = {schemas.META: schemas.metadata(), **schemas.schemas(shape)}
        return messages.json_response({"kind": "Schema", "apiVersion": "rmctl/v1", "components": {"schemas": found}})

    async def start_session(self, request: Request) -> Response:
        body = await messages.document(request)
        fields = body if isinstance(body, dict) else {}
        kind, project = fields.get("kind"), fields.get("project", DEFAULT_PROJECT)
        if not isinstance(kind, str) or not KIND.fullmatch(kind):
            raise bad_request(f"kind: expected the name of a custom kind, got {quoted(kind)}")
        if not isinstance(project, str):
            raise bad_request(f"project: expected text, got {quoted(project)}")
        for name in ("file", "socket"):
            if not isinstance(fields.get(name), str) or not Path(fields[name]).is_absolute():
                raise bad_request(f"{name}: expected an absolute path")
        if self._services.lend is None or not is_unix_socket(request.scope):
            raise Problem(
                403, "Forbidden", f"{printable(kind)}: a development session needs the unix socket of the server"
            )
        kind = stored_name(kind)
        try:
            await asyncio.to_thread(
                self._services.lend, Ref(kind, "", project), Path(fields["file"]), Path(fields["socket"])
            )
        except NotLent as error:
            raise Problem(409, "Conflict", str(error), hint=error.hint) from None
        except Undefined as error:
            raise Problem(422, "Invalid", str(error), hint=error.hint) from None
        reconciled = await self._threads.write(lambda tx: _reconcile_all(tx, kind, project))
        return messages.json_response({"kind": "Workbench", "apiVersion": "rmctl/v1", "woken": reconciled})


def _reconcile_all(tx: Tx, kind: str, project: str) -> int:
    found = resources.list_all(tx, kind, project)
    for resource in found:
        queue.enqueue(tx, resource.ref)
    return len(found)
