"""`POST /backup` streams a verified copy of the store; `POST /backup/kept` confirms that the client saved it.

`POST /backup/scheduled` takes the scheduled backup now.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Callable
from typing import Any, BinaryIO

from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from rmctl.api.http import keepalive, messages
from rmctl.api.http.access import audit
from rmctl.api.http.envelope import printable
from rmctl.api.http.problems import Problem, bad_request
from rmctl.api.http.resources.endpoints import ROOT, RouteGroup
from rmctl.api.http.seal_filter import BACKUP_MEDIA
from rmctl.api.http.services import Services
from rmctl.api.http.threads import Threads
from rmctl.resources.instants import rfc3339
from rmctl.store.auth import secrets
from rmctl.store.cluster import backup_duty
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Refused
from rmctl.store.maintenance import backups
from rmctl.store.maintenance.backups import VerifiedBackup
from rmctl.store.maintenance.scheduled_backups import TakenBackup

CHUNK_BYTES = 1024 * 1024
SHA256 = re.compile(r"[0-9a-f]{64}")
MAX_FILE_NAME = 1024
NO_SCHEDULE = (
    "this server takes no scheduled backups; add [backup] to its settings, or run `rmctl backup FILE` on its machine"
)
MAX_UNCONFIRMED = 8
"""Maximum number of backup digests retained while awaiting the client's confirmation."""


class BackupRoutes(RouteGroup):
    """The routes behind `rmctl backup`. Backups are created one at a time."""

    def __init__(self, services: Services, threads: Threads) -> None:
        super().__init__(services, threads)
        self._lock = asyncio.Lock()
        self._scheduled_lock = asyncio.Lock()
        self._unconfirmed: dict[str, VerifiedBackup] = {}

    def routes(self) -> list[Route]:
        return [
            Route(f"{ROOT}/backup", self.last, methods=["GET"]),
            Route(f"{ROOT}/backup", self.create, methods=["POST"]),
            Route(f"{ROOT}/backup/kept", self.confirm, methods=["POST"]),
            Route(f"{ROOT}/backup/scheduled", self.take_scheduled, methods=["POST"]),
        ]

    async def last(self, _request: Request) -> Response:
        """Return the most recent confirmed backup."""
        latest = await self._threads.read(backups.last)
        backup = {} if latest is None else {**latest, "at": rfc3339(float(latest["at"]))}
        return messages.json_response({"kind": "Backup", "apiVersion": "rmctl/v1", **backup})

    async def create(self, request: Request) -> Response:
        await messages.body(request)
        directory = self._services.store.directory
        if directory is None:
            raise Problem(409, "Conflict", "backups need a file-based store")
        backup_directory = directory / backups.DIRECTORY
        backup_directory.mkdir(mode=0o700, exist_ok=True)
        path = backup_directory / f"made-{self._services.token()}"
        async with self._lock:
            for leftover in backup_directory.glob("made-*"):  # left by a server that was killed during a backup
                leftover.unlink(missing_ok=True)
            verified, file = await asyncio.to_thread(backups.open_backup, self._services.store.engine, path)
        self._remember(verified)
        headers = {
            "Content-Length": str(verified.size),
            "Rmctl-Backup-Sha256": verified.sha256,
            "Rmctl-Backup-Revision": str(verified.revision),
            "Rmctl-Backup-Schema": verified.schema,
            "Rmctl-Backup-Resources": str(verified.rows["resources"]),
        }
        return StreamingResponse(_read_chunks(file), media_type=BACKUP_MEDIA, headers=headers)

    async def confirm(self, request: Request) -> Response:
        """Record a backup once the client confirms that it has saved the whole file, and any keys that it needs."""
        sha256, file_name, has_keys = await messages.document(request, read_confirmation)
        verified = self._unconfirmed.get(sha256)
        if verified is None:
            raise Problem(
                404, "NotFound", f"this server has not created a backup with digest {sha256}; run rmctl backup again"
            )
        by = messages.caller(request).name

        directory = self._services.store.directory
        assert directory is not None

        def write(tx: Tx) -> None:
            has_secrets = verified.from_postgres or verified.has_seals or bool(secrets.list_all(tx))
            if has_keys or not backups.needs_keys(directory, has_secrets=has_secrets):
                backups.record_backup(tx, verified, file_name)
            audit.record_server_action(
                tx, f"stored a backup in {file_name}", by=by, sha256=sha256, revision=verified.revision
            )

        await self._threads.write(write)
        return messages.json_response({"kind": "Status", "apiVersion": "v1", "status": "Success"})

    async def take_scheduled(self, request: Request) -> Response:
        """Respond once the backup is in the repository, and has been checked."""
        await messages.body(request)
        interval, back_up = keepalive.requested_interval(request), self._services.back_up
        if back_up is None:
            obstacle = await self._threads.read(backup_duty.find_obstacle)
            raise Problem(409, "Conflict", obstacle or NO_SCHEDULE)
        by = messages.caller(request).name
        await self._threads.write(lambda tx: audit.record_server_action(tx, "requested a backup", by=by))
        return await keepalive.respond(self._await_backup(back_up), interval)

    async def _await_backup(self, back_up: Callable[[], TakenBackup]) -> Response:
        try:
            async with self._scheduled_lock:  # requests that are waiting must not occupy threads
                to, database = await asyncio.to_thread(back_up)
        except Refused as refused:
            raise Problem(409, "Conflict", str(refused)) from None
        details = {"to": to, "revision": database.revision, "resources": database.rows["resources"]}
        return messages.json_response({"kind": "Backup", "apiVersion": "rmctl/v1", **details})

    def _remember(self, verified: VerifiedBackup) -> None:
        self._unconfirmed[verified.sha256] = verified
        for old in list(self._unconfirmed)[:-MAX_UNCONFIRMED]:
            del self._unconfirmed[old]


async def _read_chunks(file: BinaryIO) -> AsyncIterator[bytes]:
    with file:
        while chunk := await asyncio.to_thread(file.read, CHUNK_BYTES):
            yield chunk


def read_confirmation(body: Any) -> tuple[str, str, bool]:
    sha256, file_name = (body.get("sha256"), body.get("file")) if isinstance(body, dict) else (None, None)
    if not isinstance(sha256, str) or not SHA256.fullmatch(sha256):
        raise bad_request("sha256: expected 64 hexadecimal digits")
    if not isinstance(file_name, str) or not 0 < len(file_name) <= MAX_FILE_NAME:
        raise bad_request(f"file: expected 1 to {MAX_FILE_NAME} characters")
    has_keys = body.get("keys", False)
    if not isinstance(has_keys, bool):
        raise bad_request("keys: expected true or false")
    return sha256, printable(file_name, MAX_FILE_NAME), has_keys
