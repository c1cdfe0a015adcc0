"""Serves this server's wheel to the cloud instances that it has launched.

An instance can reach only the agents' port, and has no gRPC library yet. So this is a gRPC service whose messages are
plain bytes: the boot script sends an empty one, and strips the five bytes that frame the response.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable
from functools import cache

import anyio
import grpc
from anyio import to_thread
from grpc import aio

from rmctl.api.agents.join import INVALID_CREDENTIAL, is_launched_machine
from rmctl.resources.installation import RELEASE_SERVICE
from rmctl.store.store import Store


class ReleaseDownloads:
    def __init__(
        self, store: Store, authority_pem: bytes, machine_token: Callable[[str], str], build_wheel: Callable[[], bytes]
    ) -> None:
        self._store = store
        self._authority_der = ssl.PEM_cert_to_DER_cert(authority_pem.decode())
        self._machine_token = machine_token
        self._get_wheel = cache(build_wheel)
        self._limiter = anyio.CapacityLimiter(1)

    def handler(self) -> grpc.GenericRpcHandler[bytes, bytes]:
        unary = grpc.unary_unary_rpc_method_handler
        methods = {"Authority": unary(self._send_authority), "Wheel": unary(self._send_wheel)}
        return grpc.method_handlers_generic_handler(RELEASE_SERVICE, methods)

    async def _send_authority(self, _request: bytes, _context: aio.ServicerContext[bytes, bytes]) -> bytes:
        """The certificate is public. The instance compares it with the digest in its join token."""
        return self._authority_der

    async def _send_wheel(self, _request: bytes, context: aio.ServicerContext[bytes, bytes]) -> bytes:
        headers = {name: str(value) for name, value in context.invocation_metadata() or ()}
        node = headers.get("rmctl-node", "")
        token = headers.get("rmctl-join-token", "")
        if not await to_thread.run_sync(self._is_booting, node, token, limiter=self._limiter):
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, INVALID_CREDENTIAL)
        return await to_thread.run_sync(self._get_wheel, limiter=self._limiter)

    def _is_booting(self, node: str, token: str) -> bool:
        with self._store.read() as tx:
            return is_launched_machine(tx, node, token, self._machine_token)
