"""Server-level routes: health, version, discovery, status and shutdown."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from rmctl.api.http import messages
from rmctl.api.http.access import audit
from rmctl.api.http.kubernetes import discovery
from rmctl.api.http.openapi import core_kinds
from rmctl.api.http.openapi import v2 as openapi_v2
from rmctl.api.http.openapi import v3 as openapi
from rmctl.api.http.problems import Problem
from rmctl.api.http.resources.endpoints import ROOT, RouteGroup
from rmctl.api.http.services import Services
from rmctl.api.http.threads import Hub, Threads
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.kind import KindSchema
from rmctl.store import changes, pauses, queue, server_problems
from rmctl.store.cluster import servers
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Failed, OutcomeUnknown
from rmctl.store.store import Store

if TYPE_CHECKING:
    from rmctl.api.certificate_authority import Authority


class ServerRoutes(RouteGroup):
    """Discovery, health checks and other non-resource endpoints."""

    def __init__(self, services: Services, threads: Threads, hub: Hub) -> None:
        super().__init__(services, threads)
        self._hub = hub

    def routes(self) -> list[Route]:
        fixed = {
            "/": discovery.paths,
            "/api": discovery.core_versions,
            "/apis": discovery.groups,
            "/apis/rmctl": discovery.group,
            ROOT: discovery.kinds,
            "/api/v1": discovery.core_kinds,
            "/openapi/v3/api/v1": core_kinds.document,
            "/version": lambda: discovery.version(self._services.server.version, self._services.server.commit),
        }
        return [
            Route("/healthz", self.show_health, methods=["GET"]),
            Route("/livez", self.show_health, methods=["GET"]),
            Route("/readyz", self.show_readiness, methods=["GET"]),
            *(Route(path, _static_route(document), methods=["GET"]) for path, document in fixed.items()),
            *(Route(path, self._openapi_route(build), methods=["GET"]) for path, build in OPENAPI.items()),
            Route(f"{ROOT}/server", self.status, methods=["GET"]),
            Route(f"{ROOT}/server/authority", self.show_authority, methods=["GET"]),
            Route(f"{ROOT}/server/authority/extend", self.extend_authority, methods=["POST"]),
            Route(f"{ROOT}/server/stop", self.stop, methods=["POST"]),
        ]

    def _openapi_route(self, build: Callable[[tuple[KindSchema, ...]], Response]) -> Any:
        """Build an OpenAPI endpoint. It runs in a thread, because loading the schemas of custom kinds can block."""

        async def endpoint(_request: Request) -> Response:
            return await asyncio.to_thread(lambda: build(tuple(self._services.shapes())))

        return endpoint

    async def show_health(self, _request: Request) -> Response:
        return PlainTextResponse("ok")

    async def show_readiness(self, request: Request) -> Response:
        """Report readiness. Errors can include database hostnames, so unauthenticated callers get a generic message."""
        if not self._services.ready():
            return PlainTextResponse("not ready", 503)
        problem = await find_write_problem(self._services.store, self._threads)
        if not problem:
            return PlainTextResponse("ok")
        cause = problem if request.state.caller else "this server cannot write to its database"
        return PlainTextResponse(f"not ready: {cause}", 503)

    async def status(self, _request: Request) -> Response:
        server = self._services.server

        def read(tx: Tx) -> Document:
            hold = pauses.find_hold(tx)
            return {
                "revision": changes.head(tx),
                "queueDepth": queue.depth(tx),
                "held": None if hold is None else hold.reason or "no reason given",
            }

        try:
            stored = await self._threads.read(read)
        except Failed as failed:
            stored = {"ready": False, "problem": str(failed)}
        else:
            if problem := await find_write_problem(self._services.store, self._threads):
                stored |= {"ready": False, "problem": problem}
        return messages.json_response(
            {
                "kind": "Server",
                "apiVersion": "rmctl/v1",
                "version": server.version,
                "pid": server.pid,
                "data": server.data,
                **({"store": self._services.store.address} if self._services.store.server else {}),
                "startedAt": rfc3339(server.started_at),
                "ready": self._services.ready(),
                "listeners": list(server.listeners),
                "agents": list(server.agents),
                **({"loopbackOnly": dict(server.loopback_only)} if server.loopback_only else {}),
                "watches": self._hub.open_streams,
                **stored,
            }
        )

    async def show_authority(self, _request: Request) -> Response:
        """Return the certificate of the CA that signs the TLS listeners' certificates."""
        authority = self._get_authority()
        pem = authority.pem.decode()
        return messages.json_response(
            {"kind": "Authority", "apiVersion": "rmctl/v1", "pem": pem, "sha256": authority.digest}
        )

    async def extend_authority(self, request: Request) -> Response:
        await messages.body(request)
        authority = self._get_authority()
        has_end = authority.expires_at is not None
        if has_end:
            by = messages.caller(request).name
            await self._threads.write(lambda tx: audit.record_server_action(tx, "extended the CA", by=by))
            await asyncio.to_thread(authority.extend)
        return messages.json_response({"kind": "AuthorityExtension", "apiVersion": "rmctl/v1", "extended": has_end})

    def _get_authority(self) -> Authority:
        if self._services.authority is None:
            raise Problem(404, "NotFound", "this server has no TLS listener, so it has no CA")
        return self._services.authority

    async def stop(self, request: Request) -> Response:
        """Respond, then shut down. If the audit write fails (e.g. on a full disk), use the server log instead."""
        await messages.body(request)
        caller = messages.caller(request)
        try:
            await self._threads.write(lambda tx: audit.record_server_action(tx, "stopped the server", by=caller.name))
        except (Failed, OutcomeUnknown) as failed:
            audit.log.error("failed to write to the audit log", error=str(failed), by=caller.name, verb="stop")
        self._services.stop()
        return messages.json_response(
            {"kind": "Status", "apiVersion": "v1", "status": "Success", "message": "stopping"}, 202
        )


async def find_write_problem(store: Store, threads: Threads) -> str | None:
    """Return why this server cannot write to its database, such as an expired lease, or None if it can write."""
    if (outage := server_problems.find_outage(store)) is not None and not store.write_problem:
        return outage.message
    if not store.server or store.write_problem:
        return store.write_problem
    try:
        expired = await threads.read(servers.has_own_lease_expired)
    except Failed as failed:
        return str(failed)
    return f"this server has not renewed its lease for {servers.LEASE_SECONDS:g} s" if expired else None


OPENAPI: dict[str, Callable[[tuple[KindSchema, ...]], Response]] = {
    "/openapi/v2": lambda shapes: Response(openapi_v2.document(shapes), media_type=openapi_v2.MEDIA),
    "/openapi/v3": lambda shapes: messages.json_response(openapi.index(core_kinds.document(), shapes)),
    "/openapi/v3/apis/rmctl/v1": lambda shapes: messages.json_response(openapi.document(shapes)),
}


def _static_route(document: Any) -> Any:
    async def endpoint(_request: Request) -> Response:
        return messages.json_response(document())

    return endpoint
