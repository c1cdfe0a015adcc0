"""`POST …/PLURAL/NAME/reconcile` and `POST /queue/rebuild`: user-requested reconciles."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import audit, messages
from rmctl.api.http.resources.endpoints import ROOT, RouteGroup, requested_ref
from rmctl.api.http.roles import action_paths
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.route import Route as RouteResource
from rmctl.resources.model import updated
from rmctl.store import queue, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.maintenance import queue_repair


class ReconcileRoutes(RouteGroup):
    """The routes behind `rmctl reconcile` and `rmctl repair queue`."""

    def routes(self) -> list[Route]:
        return [
            *(Route(path, self.reconcile, methods=["POST"]) for path in action_paths("reconcile")),
            Route(f"{ROOT}/queue/rebuild", self.rebuild, methods=["POST"]),
        ]

    async def reconcile(self, request: Request) -> Response:
        """Enqueue a resource for an immediate reconcile, even if it or its certificate order is backing off."""
        ref = requested_ref(request)
        await messages.body(request)

        def enqueue(tx: Tx) -> Document:
            resource = resources.get(tx, ref)
            if isinstance(resource, RouteResource) and (issuance := resource.status.issuance) and issuance.retry_at:
                resources.replace_status(
                    tx, resource, updated(resource.status, issuance=updated(issuance, retry_at=None))
                )
            queue.enqueue(tx, ref)
            return {"kind": ref.kind, "name": ref.name, "project": ref.project, "generation": resource.generation}

        return messages.json_response(await self._threads.write(enqueue), 202)

    async def rebuild(self, request: Request) -> Response:
        await messages.body(request)
        by = messages.caller(request).name

        def rebuild(tx: Tx) -> Document:
            enqueued, dropped = queue_repair.rebuild(tx)
            audit.record_server_action(tx, "rebuilt the queue", by=by, woken=enqueued, dropped=dropped)
            return {"kind": "QueueRebuilt", "apiVersion": "rmctl/v1", "woken": enqueued, "dropped": dropped}

        return messages.json_response(await self._threads.write(rebuild))
