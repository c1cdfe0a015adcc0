"""Streams a blob to a node that is about to start a job that uses it."""

from __future__ import annotations

from collections.abc import AsyncIterator

import anyio
import grpc
from anyio import to_thread
from grpc import aio

from rmctl.api.agents.join import INVALID_CREDENTIAL
from rmctl.api.proto import agent_pb2 as wire
from rmctl.store.auth import node_credentials
from rmctl.store.errors import StoreError
from rmctl.store.specs import blobs
from rmctl.store.specs.blobs import Blob
from rmctl.store.store import Store

SERVICE = "rmctl.agent.v1.Blobs"
MAX_CONCURRENT_READS = 2
MISSING = "the server does not have it; apply the manifest again to upload it"


class DownloadFailed(Exception):
    def __init__(self, code: grpc.StatusCode, message: str) -> None:
        super().__init__(message)
        self.code = code


class BlobDownloads:
    """The `Blobs` service. Each chunk is read in its own snapshot, so a slow node holds no database connection."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._limiter = anyio.CapacityLimiter(MAX_CONCURRENT_READS)

    def handler(self) -> grpc.GenericRpcHandler[bytes, bytes]:
        return grpc.method_handlers_generic_handler(SERVICE, {"Read": grpc.unary_stream_rpc_method_handler(self._read)})

    async def _read(self, data: bytes, context: aio.ServicerContext[bytes, bytes]) -> AsyncIterator[bytes]:
        try:
            blob = await to_thread.run_sync(self._authorize, wire.BlobRequest.FromString(data), limiter=self._limiter)
            for number in range(blob.chunks):
                chunk = await to_thread.run_sync(self._chunk, blob, number, limiter=self._limiter)
                yield wire.BlobChunk(data=chunk, total_bytes=blob.bytes).SerializeToString()
        except DownloadFailed as error:
            await context.abort(error.code, str(error))
        except StoreError as error:
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(error))

    def _authorize(self, request: wire.BlobRequest) -> Blob:
        with self._store.read() as tx:
            node = node_credentials.node_of(tx, request.credential)
            if node is None:
                raise DownloadFailed(grpc.StatusCode.UNAUTHENTICATED, INVALID_CREDENTIAL)
            if "\0" in request.project or not blobs.is_needed_on(tx, node, request.project, request.digest):
                raise DownloadFailed(grpc.StatusCode.PERMISSION_DENIED, f"no job that is starting on {node} uses it")
            blob = blobs.find(tx, request.project, request.digest)
        if blob is None:
            raise DownloadFailed(grpc.StatusCode.NOT_FOUND, MISSING)
        return blob

    def _chunk(self, blob: Blob, number: int) -> bytes:
        with self._store.read() as tx:
            chunk = blobs.find_chunk(tx, blob, number)
        if chunk is None:
            raise DownloadFailed(grpc.StatusCode.NOT_FOUND, MISSING)
        return chunk
