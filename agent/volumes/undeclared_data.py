"""Reports a job's data outside its named volumes before its instance starts, and before its exit is reported.

The server decides at those two moments whether the job may go elsewhere. `ImageFiles` repeats the checks in between.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path

import structlog
from anyio import to_thread

from rmctl.agent.containers.engine import EngineError
from rmctl.agent.errors import CopyBusy, JobRejected
from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.jobs.volume_copies import Copies
from rmctl.agent.start_request import StartRequest
from rmctl.agent.volumes.helper import Helpers
from rmctl.agent.volumes.host_directories import is_local_directory
from rmctl.agent.volumes.kept_files import KeptFiles
from rmctl.resources.records.image_volumes import MOUNT_PREFIX, report_key
from rmctl.resources.records.images import split_mode

CHECK_ERRORS = (CopyBusy, EngineError, JobRejected, OSError)

log = structlog.get_logger()


class UndeclaredData:
    def __init__(self, copies: Copies, helpers: Helpers) -> None:
        self._copies = copies
        self._helpers = helpers
        self._files = KeptFiles(copies, helpers)

    async def prepare(
        self, instance: JobInstance, earlier: Iterable[JobInstance], mounts: Mapping[str, str]
    ) -> Mapping[str, str]:
        """Restore the job's changes to its files, and return their mounts. Raises CopyBusy, EngineError and OSError."""
        try:
            for other in (other for other in earlier if not other.facts.alive):
                for path in other.request.container.kept_files:
                    await self._files.save(other, path)
            mounts = await self._files.load(instance, mounts)
        except JobRejected as error:  # a rejected start could send the job to another node
            raise CopyBusy(error.detail) from error
        for path in list_mounted_paths(instance.request):
            await self.check(instance, path)
        return mounts

    async def check(self, instance: JobInstance, path: str) -> bool:
        """Check one of `list_mounted_paths`, and tell the server. Raises CHECK_ERRORS."""
        container = instance.request.container
        if path in container.kept_files:
            has_data = await self._files.check(instance, path)
        else:
            has_data = await to_thread.run_sync(is_local_directory, Path(container.volumes[path]))
        self.note(instance, path, has_data=has_data)
        return has_data

    async def finish(self, instance: JobInstance) -> None:
        """Look at what an instance has left. A path that cannot be read counts as having data."""
        container = instance.request.container
        volumes = [path for path, source in container.volumes.items() if source.startswith(MOUNT_PREFIX)]
        for path in (*container.kept_files, *volumes):
            try:
                has_data = await self._find_leftovers(instance, path)
            except CHECK_ERRORS as error:
                log.warning("cannot check for a job's data", job=instance.request.job, path=path, reason=str(error))
                has_data = True
            if has_data is not None:
                self.note(instance, path, has_data=has_data)

    async def _find_leftovers(self, instance: JobInstance, path: str) -> bool | None:
        container = instance.request.container
        if path in container.kept_files:
            return await self._files.save(instance, path)
        if self._copies.image_files.get(key_of(instance, path)) or not instance.has_run_container:
            return None
        await self._copies.refresh()
        async with self._helpers.open(container.mounts[container.volumes[path]].copy.name) as helper:
            return await helper.has_files()

    def note(self, instance: JobInstance, path: str, *, has_data: bool) -> None:
        self._copies.note_image_files({**self._copies.image_files, key_of(instance, path): has_data})


def list_mounted_paths(request: StartRequest) -> list[str]:
    """Return the container paths of the kept files, and of the host paths that the job may write to."""
    volumes = () if request.slot else request.container.volumes.items()
    writable = (path for path, source in volumes if source.startswith("/") and not split_mode(source)[1])
    return [*request.container.kept_files, *writable]


def key_of(instance: JobInstance, path: str) -> str:
    return report_key(instance.request.project, instance.request.job, path)
