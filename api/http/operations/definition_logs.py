"""`GET …/PLURAL/NAME/output`: what a custom resource's reconciles and workflow runs have printed."""

from __future__ import annotations

import asyncio

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import messages
from rmctl.api.http.access.roles import action_paths
from rmctl.api.http.operations.job_logs import read_query
from rmctl.api.http.problems import Denied, bad_request
from rmctl.api.http.resources.endpoints import RouteGroup, requested_ref
from rmctl.resources.instants import rfc3339_milliseconds
from rmctl.resources.registry import BUILT_IN
from rmctl.store import definition_logs, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.definition_logs import LogEntry


class DefinitionLogRoutes(RouteGroup):
    def routes(self) -> list[Route]:
        return [Route(path, self.output, methods=["GET"]) for path in action_paths("output")]

    async def output(self, request: Request) -> Response:
        """List the entries, oldest first. Takes `sinceSeconds` or `sinceTime`."""
        ref, caller = requested_ref(request), messages.caller(request)
        since = read_query(request.query_params, self._services.now()).since
        if ref.kind in BUILT_IN:
            raise bad_request(f"{ref} has no definition output, because its kind is built in")

        def read(tx: Tx) -> tuple[str, list[LogEntry]]:
            uid = resources.get(tx, ref).uid
            return uid, definition_logs.list_all(tx, uid)

        uid, entries = await self._threads.read(read)
        if caller.role != "admin" or caller.is_limited:  # a shared definition may print things about other projects
            if await asyncio.to_thread(self._services.find_log_role, ref) == "admin":
                rule = (
                    'this requires an admin of the fleet, unless its definition has logs="operators" and can be loaded'
                )
                raise Denied(f'{caller.role} "{caller.name}" may not read the output of {ref}: {rule}')
            entries = [entry for entry in entries if entry.role != "admin"]
        items = [{**each._asdict(), "at": rfc3339_milliseconds(each.at)} for each in entries if each.at >= since]
        return messages.json_response({"kind": "Output", "apiVersion": "rmctl/v1", "uid": uid, "items": items})
