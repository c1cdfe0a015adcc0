"""`POST …/PLURAL/NAME/reconcile` and `…/renew`, and `POST /queue/rebuild`: user-requested reconciles."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import messages
from rmctl.api.http.access import audit
from rmctl.api.http.access.roles import action_paths
from rmctl.api.http.problems import Problem, bad_request
from rmctl.api.http.resources.endpoints import ROOT, RouteGroup, requested_ref
from rmctl.controllers.cloud.join_backoff import without_delays
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import set_secret
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.route import CHAIN_KEY
from rmctl.resources.kinds.route import Route as RouteResource
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.store import effects, queue, resources
from rmctl.store.auth import certificates
from rmctl.store.capacity.machines import clear_unavailable
from rmctl.store.db.transaction import Tx
from rmctl.store.maintenance import queue_repair


class ReconcileRoutes(RouteGroup):
    """The routes behind `rmctl reconcile` and `rmctl repair queue`."""

    def routes(self) -> list[Route]:
        return [
            *(Route(path, self.reconcile, methods=["POST"]) for path in action_paths("reconcile")),
            *(Route(path, self.renew, methods=["POST"]) for path in action_paths("renew")),
            Route(f"{ROOT}/queue/rebuild", self.rebuild, methods=["POST"]),
        ]

    async def reconcile(self, request: Request) -> Response:
        """Enqueue a resource for an immediate reconcile, even if it, its effects or its certificate are backing off."""
        ref = requested_ref(request)
        await messages.body(request)
        return messages.json_response(await self._threads.write(lambda tx: reconcile_now(tx, ref)), 202)

    async def renew(self, request: Request) -> Response:
        """Like `reconcile`, but also replace a route's certificate and its private key."""
        ref, by = requested_ref(request), messages.caller(request).name
        await messages.body(request)
        return messages.json_response(await self._threads.write(lambda tx: request_renewal(tx, ref, by)), 202)

    async def rebuild(self, request: Request) -> Response:
        await messages.body(request)
        by = messages.caller(request).name

        def rebuild(tx: Tx) -> Document:
            enqueued, dropped = queue_repair.rebuild(tx)
            audit.record_server_action(tx, "rebuilt the queue", by=by, woken=enqueued, dropped=dropped)
            return {"kind": "QueueRebuilt", "apiVersion": "rmctl/v1", "woken": enqueued, "dropped": dropped}

        return messages.json_response(await self._threads.write(rebuild))


def reconcile_now(tx: Tx, ref: Ref) -> Document:
    resource = resources.get(tx, ref)
    if isinstance(resource, Pool) and (resource.status.join_backoffs or resource.status.avoided_zones):
        clear_unavailable(tx, resource.name)
        resources.replace_status(tx, resource, updated(without_delays(resource.status), avoided_zones=()))
    for each in _routes_of_host(tx, resource) if isinstance(resource, RouteResource) else (resource,):
        if isinstance(each, RouteResource) and (issuance := each.status.issuance) and issuance.retry_at:
            resources.replace_status(tx, each, updated(each.status, issuance=updated(issuance, retry_at=None)))
        effects.retry_now(tx, each.uid)
        queue.enqueue(tx, each.ref)
    return {"kind": ref.kind, "name": ref.name, "project": ref.project, "generation": resource.generation}


def _routes_of_host(tx: Tx, route: RouteResource) -> list[RouteResource]:
    """The routes of one host share a certificate, which only the oldest of them orders."""
    routes = (each for each in resources.list_all(tx, "route") if isinstance(each, RouteResource))
    return [each for each in routes if (each.project, each.spec.entrance) == (route.project, route.spec.entrance)]


def request_renewal(tx: Tx, ref: Ref, by: str) -> Document:
    """The request is stored with the certificate, which outlives a route that is removed and added again."""
    route = resources.get(tx, ref)
    if not isinstance(route, RouteResource) or route.status.issuance is None:
        raise bad_request(f"cannot renew {ref}: only a route that serves a host name over HTTPS has a certificate")
    if (own := route.spec.certificate) is not None:
        message = f'cannot renew {ref}: its certificate comes from secret "{own.secret}", so put a new one there'
        raise Problem(409, "Conflict", message, hint=set_secret(route.project, own.secret, CHAIN_KEY))
    stored = certificates.find(tx, route.status.certificate.id) if route.status.certificate else None
    if stored is not None and stored.renewal_requested_at is None:
        certificates.put(tx, updated(stored, renewal_requested_at=int(tx.now)))
        audit.record(tx, ref, route.uid, "requested a new certificate", by=by)
    return reconcile_now(tx, ref)
