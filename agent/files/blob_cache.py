"""Downloads blobs in the background, and caches them on disk while jobs keep starting from them."""

from __future__ import annotations

import os
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import anyio
import structlog
from anyio import to_thread
from anyio.abc import TaskStatus

from rmctl.agent.errors import DownloadFailed
from rmctl.agent.shim.files import PRIVATE_DIRECTORY
from rmctl.agent.start_request import CommandDeferred, JobFile
from rmctl.agent.tasks import supervised
from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.quantities import format_bytes
from rmctl.resources.records.blobs import short_digest

WAIT_SECONDS = 1.0
"""Starts wait for a download until it is this old, and are deferred after that. Most blobs arrive sooner."""
RETRY_SECONDS = 5.0
FAILURE_SECONDS = 2.0
"""How long a failure is reported without trying again, so that the slots of an array do not each make an attempt."""
IDLE_TIMEOUT_SECONDS = 30.0
RETENTION_SECONDS = 3600.0
SWEEP_SECONDS = 300.0
MAX_CONCURRENT_DOWNLOADS = 4
DOWNLOAD_FAILED = "DOWNLOAD_FAILED"
BlobSource = Callable[[str, str], AsyncGenerator[wire.BlobChunk, None]]
"""Streams a project's blob by digest. Raises DownloadFailed and OSError."""

log = structlog.get_logger()


@dataclass
class Download:
    started: float = field(default_factory=anyio.current_time)
    done: anyio.Event = field(default_factory=anyio.Event)
    progress: str = "waiting for the server"
    problem: str = ""


class BlobCache:
    """The blobs in `directory`. They are not synced to disk, so readers must verify them."""

    def __init__(self, directory: Path, now: Callable[[], float] = time.time) -> None:
        self._directory = directory
        self._now = now
        self._downloads: dict[str, Download] = {}
        """The running downloads, and those that have just failed."""
        self._slots = anyio.CapacityLimiter(MAX_CONCURRENT_DOWNLOADS)
        self._spawn: Callable[[str, str, Download], object] | None = None

    def path(self, digest: str) -> Path:
        return self._directory / digest.replace(":", "-")

    async def watch(self, source: BlobSource, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Run downloads and remove unused blobs until cancelled."""
        async with anyio.create_task_group() as tasks:
            self._spawn = partial(tasks.start_soon, supervised, self._download, source)
            task_status.started()
            while True:
                await to_thread.run_sync(self.sweep)
                await anyio.sleep(SWEEP_SECONDS)

    def sweep(self) -> None:
        """Remove the blobs and partial downloads that have not been used for an hour."""
        with suppress(OSError):  # retried at the next sweep
            for path in self._directory.iterdir():
                if path.stat().st_mtime < self._now() - RETENTION_SECONDS:
                    path.unlink()

    async def ensure(self, project: str, files: Sequence[JobFile]) -> CommandDeferred | None:
        """Start downloading the files' missing blobs. Returns None once all are cached, or else what is missing."""
        missing = [(file, self._start(project, file.blob)) for file in files if file.blob and not self._use(file.blob)]
        for file, download in missing:
            with anyio.CancelScope(deadline=download.started + WAIT_SECONDS):
                await download.done.wait()
            subject = f'"{file.path}" ({short_digest(file.blob)})'
            if download.problem:
                return CommandDeferred(f"cannot download {subject}: {download.problem}", RETRY_SECONDS, DOWNLOAD_FAILED)
            if not download.done.is_set():
                return CommandDeferred(f"downloading {subject}, {download.progress}", WAIT_SECONDS)
        return None

    def _use(self, digest: str) -> bool:
        """Restart a blob's retention period. Returns False if it is not cached."""
        try:
            os.utime(self.path(digest))
        except OSError:
            return False
        return True

    def _start(self, project: str, digest: str) -> Download:
        assert self._spawn is not None, "call watch() first"
        if digest not in self._downloads:
            self._downloads[digest] = Download()
            self._spawn(project, digest, self._downloads[digest])
        return self._downloads[digest]

    async def _download(self, source: BlobSource, project: str, digest: str, download: Download) -> None:
        unfinished = self.path(digest).with_suffix(".part")
        try:
            async with self._slots:
                await self._receive(source(project, digest), download, unfinished)
            unfinished.replace(self.path(digest))
        except TimeoutError:
            download.problem = f"the server sent nothing for {IDLE_TIMEOUT_SECONDS:g} s"
        except (DownloadFailed, OSError) as error:
            download.problem = getattr(error, "strerror", None) or str(error)
        download.done.set()
        if download.problem:
            log.warning("cannot download a blob", blob=digest, reason=download.problem)
            with suppress(OSError):
                unfinished.unlink()
            await anyio.sleep(FAILURE_SECONDS)
        del self._downloads[digest]

    async def _receive(self, chunks: AsyncGenerator[wire.BlobChunk, None], download: Download, path: Path) -> None:
        self._directory.mkdir(mode=PRIVATE_DIRECTORY, exist_ok=True)
        received = 0
        async with await anyio.open_file(path, "wb") as file, aclosing(chunks):
            with anyio.fail_after(IDLE_TIMEOUT_SECONDS) as timeout:
                async for chunk in chunks:
                    received += await file.write(chunk.data)
                    download.progress = f"{format_bytes(received)} of {format_bytes(chunk.total_bytes)}"
                    timeout.deadline = anyio.current_time() + IDLE_TIMEOUT_SECONDS
