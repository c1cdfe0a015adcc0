"""`POST …/PLURAL/NAME/reconcile` and `POST /queue/rebuild`: reconciles that users request."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import audit, messages
from rmctl.api.http.resources.endpoints import ROOT, RouteGroup, requested_ref
from rmctl.api.http.roles import action_paths
from rmctl.resources.canonical_json import Document
from rmctl.store import queue, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.maintenance import queue_repair


class ReconcileRoutes(RouteGroup):
    """The routes of `rmctl reconcile` and `rmctl repair queue`."""

    def routes(self) -> list[Route]:
        return [
            *(Route(path, self.reconcile, methods=["POST"]) for path in action_paths("reconcile")),
            Route(f"{ROOT}/queue/rebuild", self.rebuild, methods=["POST"]),
        ]

    async def reconcile(self, request: Request) -> Response:
        """Reconcile a resource now, even if it waits to be retried."""
        ref = requested_ref(request)
        await messages.body(request)

        def wake(tx: Tx) -> Document:
            found = resources.get(tx, ref)
            queue.enqueue(tx, ref)
            return {"kind": ref.kind, "name": ref.name, "project": ref.project, "generation": found.generation}

        return messages.json_response(await self._threads.write(wake), 202)

    async def rebuild(self, request: Request) -> Response:
        await messages.body(request)
        by = messages.caller(request).name

        def rebuild(tx: Tx) -> Document:
            woken, dropped = queue_repair.rebuild(tx)
            audit.record_server_action(tx, "rebuilt the queue", by=by, woken=woken, dropped=dropped)
            return {"kind": "QueueRebuilt", "apiVersion": "rmctl/v1", "woken": woken, "dropped": dropped}

        return messages.json_response(await self._threads.write(rebuild))
