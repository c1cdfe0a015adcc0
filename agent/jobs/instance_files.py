"""Manages instances' files: writes them before a start, rewrites them on reload, and removes them."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import cache, partial
from pathlib import Path

from anyio import CapacityLimiter, to_thread

from rmctl.agent.containers.images import ImageManager
from rmctl.agent.edge import proxies
from rmctl.agent.files import job_files, unpacking
from rmctl.agent.files.blob_cache import BlobCache
from rmctl.agent.files.directories import InstanceDirectory
from rmctl.agent.files.job_files import UNPACKED_SUFFIX, FileLocations
from rmctl.agent.files.secret_memory import SecretMemory
from rmctl.agent.jobs.environment import resolve_files
from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.jobs.owners import jobs_directory
from rmctl.agent.jobs.prepared import PreparedFiles
from rmctl.agent.jobs.program_check import Layout
from rmctl.agent.jobs.shared_files import SharedFiles
from rmctl.agent.shim.files import read_json
from rmctl.agent.start_request import JobFile, StartRequest

MAX_CONCURRENT_UNPACKS = 4


class InstanceFiles:
    """Manages instance files. `data` is the agent's data directory."""

    def __init__(self, data: Path, memory: SecretMemory, address: str, images: ImageManager) -> None:
        self._data = data
        self._records = data / "files"
        self._address = address
        self._images = images
        self._memory = memory
        self.prepared = PreparedFiles(self._memory)
        self.shared = SharedFiles(data, self._memory)
        self.blobs = BlobCache(data / "blobs")
        self._unpack_limiter = CapacityLimiter(MAX_CONCURRENT_UNPACKS)
        """Keeps slow unpacks out of the shared thread pool, where they would delay the journal and other starts."""

    async def write(
        self, request: StartRequest, directory: InstanceDirectory, files: Sequence[JobFile]
    ) -> Mapping[str, str]:
        """Write a starting instance's files and return its container mounts.

        Raises JobRejected, EngineError and OSError.
        """
        if request.slot:
            return await self.shared.acquire(request, partial(self._write, request, files)) if files else {}
        locations = self._locations(request, directory)
        if request.proxy:
            await to_thread.run_sync(proxies.prepare, locations.jobs / locations.name)
        if not files and not locations.record.exists() and not locations.unpacked.exists():
            return {}
        return await self._write(request, files, locations)

    async def _write(
        self, request: StartRequest, files: Sequence[JobFile], locations: FileLocations
    ) -> Mapping[str, str]:
        user = request.container.user if request.image else None
        if user == "" and any(file.secret for file in files):
            image = self._images.name_for_engine(request.image, request.container.image_digest)
            user = await self._images.call(lambda engine: engine.user_of_image(image))
        return await to_thread.run_sync(
            lambda: unpacking.write_all(
                files,
                locations,
                self.blobs.path,
                partial(self._open_memory, request),
                user,
            ),
            limiter=self._unpack_limiter if any(file.blob for file in files) else None,
        )

    def _open_memory(self, request: StartRequest) -> Path:
        return self._memory.open(request.files_version or request.instance, has_owner=request.account is not None)

    def predict(self, request: StartRequest, files: Sequence[JobFile]) -> Layout:
        """Return the layout that writing the files would produce. Blocks while it reads the blobs."""
        record = self._record(request.directory_name)
        records = (read_json(path) or {"paths": []} for path in (record, record.with_suffix(UNPACKED_SUFFIX)))
        replaced = [path for written in records for path in written["paths"]]
        directory = jobs_directory(self._data, request.account) / request.directory_name
        return Layout(directory, files, replaced, self.blobs.path)

    async def reload(self, instance: JobInstance, files: Sequence[JobFile], signal: int, revision: str = "") -> None:
        """Rewrite a running instance's files and send it a signal, unless that is 0. Raises as `write` does."""
        request = instance.request
        resolved = resolve_files((file for file in files if not file.blob), request, self._address)
        rewrite = partial(
            job_files.rewrite,
            directories=self._locations(request, instance.directory),
            open_memory=cache(partial(self._open_memory, request)),
            is_container=bool(request.image),
        )
        if request.proxy:
            directory, send = instance.target.directory, partial(instance.signal, signal)
            await proxies.reconfigure(request.proxy, directory, resolved, revision, rewrite, send)
            return
        await to_thread.run_sync(rewrite, resolved)
        if signal:
            await instance.signal(signal)

    async def remove_secrets(self, request: StartRequest) -> None:
        """Remove an instance's secrets, unless other slots share them."""
        if request.files_version:
            await self.shared.release(request)
        else:
            self._memory.remove(request.instance)  # does not block, because they are in memory

    async def sweep_secrets(self, alive: Collection[str]) -> None:
        """Remove the secrets of instances that exited while the agent was not running."""
        await to_thread.run_sync(self._memory.sweep, {*alive, *self.shared.list_versions()})

    def list_unpacked(self, request: StartRequest) -> dict[str, float]:
        """Return when each entry of the job's blobs was written to its directory."""
        if request.files_version:
            record = self.shared.record_of(request)
        else:
            record = self._record(request.directory_name)
        blobs = (read_json(record.with_suffix(UNPACKED_SUFFIX)) or {}).get("blobs", {})
        return {path: blob["at"] for blob in blobs.values() for path in blob["paths"]}

    def forget(self, name: str) -> None:
        """Remove a deleted job's file list. The files themselves are removed with the job directory."""
        self._record(name).unlink(missing_ok=True)
        self._record(name).with_suffix(UNPACKED_SUFFIX).unlink(missing_ok=True)

    def _locations(self, request: StartRequest, directory: InstanceDirectory) -> FileLocations:
        jobs, name = jobs_directory(self._data, request.account), request.directory_name
        return FileLocations(jobs, name, directory.path / "files", self._record(name), request.account)

    def _record(self, name: str) -> Path:
        return self._records / f"{name}.json"
