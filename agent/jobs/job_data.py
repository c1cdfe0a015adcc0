"""Removes a deleted job's directory, and retires the volumes of its image, at the supervisor's request.

Both are named after the job, so a new job with the same name does not start until they are out of its way. A directory
that awaits removal is renamed to `jobs/.deleted-N-NAME`.
"""

from __future__ import annotations

import itertools
from functools import partial
from pathlib import Path
from weakref import WeakValueDictionary

import anyio
import structlog
from anyio import to_thread

from rmctl.agent.containers.engine import EngineError
from rmctl.agent.containers.images import ImageManager
from rmctl.agent.containers.purge import purge
from rmctl.agent.files import directories
from rmctl.agent.jobs import image_volumes, owners
from rmctl.agent.jobs.volume_copies import Copies
from rmctl.agent.start_request import StartRequest, job_of
from rmctl.agent.tasks import wait_in_thread

RETRY_SECONDS = 60.0
DELETED_PREFIX = ".deleted-"
MAX_NAME_LENGTH = 255

log = structlog.get_logger()


class JobData:
    """Removes job data from the agent's data directory, `data`. Jobs are identified by their directory names."""

    def __init__(self, data: Path, images: ImageManager, copies: Copies, *, has_owners: bool = False) -> None:
        self._data = data
        self._has_owners = has_owners
        self._jobs = data / "jobs"
        self._images = images
        self._copies = copies
        self._unreleased: dict[str, bool] = {}
        """The `has_volumes` flag of each deleted job whose data still occupies its name.

        This is not persisted, because a restarted agent reports these jobs again.
        """
        self._locks: WeakValueDictionary[str, anyio.Lock] = WeakValueDictionary()
        self._purging = anyio.Lock()

    def list_names(self) -> list[str]:
        """Return the jobs that have a directory on this node, excluding those being removed."""
        return [path.name for path in _list(self._jobs) if not path.name.startswith(DELETED_PREFIX)]

    async def remove(self, name: str, *, has_volumes: bool) -> str | None:
        """Remove a deleted job's data. Failures are logged, and `watch` retries them.

        Returns the error message if a new job could still reach the data, in which case `prepare` blocks that job.
        """
        async with self._lock(name):
            self._unreleased[name] = has_volumes
        return await self._try_to_release(name)

    async def prepare(self, request: StartRequest) -> None:
        """Call before each start. Raises EngineError or OSError if the job would inherit a deleted job's data."""
        name = request.directory_name
        async with self._lock(name):
            try:
                await self._release(name)
            except EngineError as error:
                raise EngineError(f"cannot retire the volumes of a deleted job with the same name: {error}") from error
            except OSError as error:
                reason = f"cannot remove the directory of a deleted job with the same name: {error.strerror}"
                raise OSError(error.errno, reason) from error

    async def watch(self) -> None:
        """Periodically retry failed or interrupted removals until cancelled."""
        while True:
            try:
                await self.sweep()
            except OSError as error:
                log.error("cannot scan for the data of deleted jobs", reason=str(error))
            await anyio.sleep(RETRY_SECONDS)

    async def sweep(self) -> None:
        """Try each unfinished removal once."""
        for name in list(self._unreleased):
            await self._try_to_release(name)
        for path in await to_thread.run_sync(_list, self._jobs):
            if path.name.startswith(DELETED_PREFIX):
                await self._try_to_remove_directory(path)

    async def _try_to_release(self, name: str) -> str | None:
        try:
            async with self._lock(name):
                renamed = await self._release(name)
        except (EngineError, OSError) as error:
            _log_failure("directory" if isinstance(error, OSError) else "volumes", name, error)
            return str(error)
        if renamed is not None:
            await self._try_to_remove_directory(renamed)
        return None

    async def _release(self, name: str) -> Path | None:
        """Free the name if a deleted job's data still uses it, and return the directory's new path.

        The directory is renamed last, so that after a crash the agent still finds it and reports the job again.
        """
        if name not in self._unreleased:
            return None
        if self._unreleased[name]:
            await image_volumes.retire_all(*job_of(name), self._copies)
        if self._has_owners:
            await wait_in_thread(owners.remove_job_directory, self._data, name)
        renamed = await to_thread.run_sync(self._rename_directory, name)
        del self._unreleased[name]
        return renamed

    def _rename_directory(self, name: str) -> Path | None:
        """Rename within the same parent. Moving a directory needs write access to it, which a container can revoke."""
        paths = (self._jobs / f"{DELETED_PREFIX}{number}-{name}"[:MAX_NAME_LENGTH] for number in itertools.count(1))
        try:
            return (self._jobs / name).rename(next(path for path in paths if not path.exists()))
        except FileNotFoundError:
            return None

    async def _try_to_remove_directory(self, path: Path) -> None:
        try:
            async with self._lock(path.name):
                await self._remove_directory(path)
        except (EngineError, OSError) as error:
            _log_failure("directory", path.name, error)

    async def _remove_directory(self, path: Path) -> None:
        try:
            await to_thread.run_sync(directories.remove_tree, path)
        except PermissionError:
            if self._images.find_socket() is None:
                raise
            async with self._purging:
                await self._images.call(partial(purge, directory=path))

    def _lock(self, name: str) -> anyio.Lock:
        return self._locks.setdefault(name, anyio.Lock(fast_acquire=True))


def _log_failure(part: str, name: str, error: Exception) -> None:
    log.error("cannot remove the data of a deleted job; will retry", part=part, name=name, reason=str(error))


def _list(directory: Path) -> list[Path]:
    return sorted(directory.iterdir()) if directory.is_dir() else []
