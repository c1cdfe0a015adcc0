"""`POST …/PLURAL/NAME/reconcile` and `POST /queue/rebuild`: reconciles that users request."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import audit, messages
from rmctl.api.http.resources.endpoints import ROOT, ref_of
from rmctl.api.http.threads import Threads
from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref, job_key
from rmctl.store import queue, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.maintenance import queue_repair


class ReconcileRoutes:
    """The routes of `rmctl reconcile` and `rmctl repair queue`."""

    def __init__(self, threads: Threads) -> None:
        self._threads = threads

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


def requested_ref(request: Request) -> Ref:
    """The resource of a path, which may have either name of a job."""
    ref = ref_of(request)
    key = job_key(ref.name) if ref.kind == "job" else None
    return ref._replace(name=key.wire) if key else ref


def action_paths(action: str) -> tuple[str, str]:
    """The paths of an action on one resource, with a project and without."""
    return (f"{ROOT}/namespaces/{{project}}/{{plural}}/{{name}}/{action}", f"{ROOT}/{{plural}}/{{name}}/{action}")
