"""`…/namespaces/PROJECT/blobs/DIGEST`: checks for and uploads the archives that `files` refers to."""

from __future__ import annotations

import asyncio
import tempfile
from contextlib import suppress
from functools import partial
from typing import IO

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import messages
from rmctl.api.http.access import audit
from rmctl.api.http.access.roles import BLOB
from rmctl.api.http.envelope import DEFAULT_PROJECT, quoted
from rmctl.api.http.problems import Problem, bad_request, invalid
from rmctl.api.http.resources.endpoints import RouteGroup, project_of
from rmctl.resources.archives import InvalidArchive, list_entries
from rmctl.resources.records.blobs import BLOB_DIGEST, LIMIT_HEADER, blob_digest, short_digest, whole_mib
from rmctl.resources.validation import FieldError
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import StoreError
from rmctl.store.specs import blobs

IDLE_TIMEOUT_SECONDS = 60.0
FULL_HINT = "delete bundles that you no longer need, or raise blobs.{setting} in the server settings"


class BlobRoutes(RouteGroup):
    """The routes behind `from` in manifests, and `rmctl run --send`."""

    def routes(self) -> list[Route]:
        return [Route(BLOB, self.check, methods=["HEAD"]), Route(BLOB, self.upload, methods=["PUT"])]

    async def check(self, request: Request) -> Response:
        """Respond with 200 or 404. A blob that exists is retained for another hour, so the client can refer to it."""
        project, digest = _read_path(request)
        exists = await self._threads.write(partial(blobs.touch, project=project, digest=digest))
        return Response(status_code=200 if exists else 404, headers={LIMIT_HEADER: str(self._services.max_blob_bytes)})

    async def upload(self, request: Request) -> Response:
        """Check the limits before reading the body, and check the whole archive before storing any of it."""
        project, digest = _read_path(request)
        size = self._read_size(request)
        upload = await self._threads.write(partial(self._begin, project=project, digest=digest, size=size))
        if upload is None:
            return messages.json_response({"digest": digest, "outcome": "unchanged"})
        by = messages.caller(request).name

        def finish(tx: Tx) -> None:
            if not blobs.finish_upload(tx, upload, project, digest):
                raise _timed_out()
            audit.record_server_action(tx, f"uploaded blob {project}/{short_digest(digest)}", by=by)

        try:
            await self._receive(request, upload, digest)
            await self._threads.write(finish)
        except Exception:
            with suppress(StoreError):  # the reservation also expires
                await self._threads.write(partial(blobs.discard_upload, upload=upload))
            raise
        return messages.json_response({"digest": digest, "outcome": "created"}, 201)

    def _read_size(self, request: Request) -> int:
        length, limit = request.headers.get("content-length", ""), self._services.max_blob_bytes
        if not length.isdecimal() or "transfer-encoding" in request.headers:
            raise Problem(411, "LengthRequired", "a blob upload requires Content-Length, and no Transfer-Encoding")
        if int(length) > limit:
            message = f"the blob is {whole_mib(int(length))}, limit {whole_mib(limit)}"
            raise Problem(413, "RequestEntityTooLarge", message, hint="raise blobs.maxMiB in the server settings")
        return int(length)

    def _begin(self, tx: Tx, project: str, digest: str, size: int) -> str | None:
        limits = self._services
        return reserve_upload(
            tx, project, digest, size, project_limit=limits.project_blob_bytes, total_limit=limits.total_blob_bytes
        )

    async def _receive(self, request: Request, upload: str, digest: str) -> None:
        try:
            with tempfile.TemporaryFile(dir=self._services.store.directory) as file:
                parts = request.stream()
                while part := await asyncio.wait_for(anext(parts, b""), IDLE_TIMEOUT_SECONDS):
                    await asyncio.to_thread(file.write, part)
                await asyncio.to_thread(_check_archive, file, digest)
                number = 0
                while data := await asyncio.to_thread(file.read, blobs.CHUNK_BYTES):
                    if not await self._threads.write(partial(blobs.add_chunk, upload=upload, number=number, data=data)):
                        raise _timed_out()
                    number += 1
        except TimeoutError:
            raise _timed_out() from None
        except OSError as error:
            raise Problem(507, "InsufficientStorage", f"cannot buffer the upload: {error.strerror}") from None


def reserve_upload(
    tx: Tx, project: str, digest: str, size: int, *, project_limit: int | None, total_limit: int
) -> str | None:
    """Return the ID of a new upload, or None if the blob already exists. Sizes are in bytes. Raises a 507 problem."""
    if blobs.touch(tx, project, digest):
        return None
    if project_limit is not None:
        _free_space(tx, size, project_limit, project)
    _free_space(tx, size, total_limit, None)
    return blobs.begin_upload(tx, project, digest, size)


def _free_space(tx: Tx, size: int, limit: int, project: str | None) -> None:
    """Evict unused blobs until `size` more bytes fit in a project's limit, or in the total. Raises a 507 problem."""
    used = blobs.total_bytes(tx, project)
    if used + size > limit and not blobs.evict(tx, used + size - limit, project):
        subject, setting = ("blobs", "totalMiB") if project is None else (f'blobs in project "{project}"', "projectMiB")
        message = f"cannot store {whole_mib(size)}: {subject} are using {whole_mib(used)}, limit {whole_mib(limit)}"
        raise Problem(507, "InsufficientStorage", message, hint=FULL_HINT.format(setting=setting))


def _read_path(request: Request) -> tuple[str, str]:
    digest = blob_digest(request.path_params["hash"])
    if not BLOB_DIGEST.fullmatch(digest):
        raise bad_request(f"digest: expected sha256: and 64 lowercase hex digits, got {quoted(digest)}")
    return project_of(request) or DEFAULT_PROJECT, digest


def _check_archive(file: IO[bytes], digest: str) -> None:
    file.seek(0)
    try:
        list_entries(file, digest)
    except InvalidArchive as error:
        raise invalid([FieldError("body", f"the archive {error}")]) from None
    file.seek(0)


def _timed_out() -> Problem:
    return Problem(408, "Timeout", "the upload took too long and was discarded; send it again")
