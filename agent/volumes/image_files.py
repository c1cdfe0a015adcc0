"""Finds out in which `VOLUME` paths of their images the node's jobs have files, because those have no backup."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial

import anyio
import structlog

from rmctl.agent.containers.engine import EngineError, EngineNotFound
from rmctl.agent.containers.images import ImageManager
from rmctl.agent.containers.volumes import has_files
from rmctl.agent.errors import JobRejected
from rmctl.agent.jobs import image_volumes
from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.jobs.supervisor import Supervisor
from rmctl.agent.volumes.helper import Helper
from rmctl.resources.records.image_volumes import MOUNT_PREFIX, is_below, mount_name, report_key, stored_name

MIN_INTERVAL_SECONDS, MAX_INTERVAL_SECONDS = 30.0, 3600.0

log = structlog.get_logger()


class ImageFiles:
    def __init__(
        self,
        supervisor: Supervisor,
        images: ImageManager,
        read_copy: Callable[[str], AbstractAsyncContextManager[Helper]],
    ) -> None:
        self._supervisor, self._images, self._read_copy = supervisor, images, read_copy
        self._copies = supervisor.copies

    async def watch(self) -> None:
        """Most jobs write their first file early, so the interval doubles while a path stays empty."""
        schedule: dict[tuple[str, str], tuple[float, float]] = {}
        while True:
            await anyio.sleep(MIN_INTERVAL_SECONDS)
            paths, earlier, schedule = list_paths(self._supervisor.instances()), schedule, {}
            keys = {_key_of(instance, path) for instance, path in paths}
            self._copies.note_image_files({key: has for key, has in self._copies.image_files.items() if key in keys})
            for instance, path in paths:
                due, interval = earlier.get((instance.request.instance, path), (0.0, MIN_INTERVAL_SECONDS))
                if due <= anyio.current_time():
                    try:
                        if await self.check(instance, path) or not instance.facts.alive:
                            interval = MAX_INTERVAL_SECONDS
                    except (EngineError, JobRejected, OSError) as error:
                        log.warning("cannot read an image's VOLUME", job=instance.request.job, reason=str(error))
                    due, interval = anyio.current_time() + interval, min(2 * interval, MAX_INTERVAL_SECONDS)
                schedule[instance.request.instance, path] = due, interval

    async def check(self, instance: JobInstance, path: str) -> bool | None:
        """Return whether the path has files, or None if that is unknown, and tell the server."""
        result = await self._read(instance, path)
        if result is not None:
            self._copies.note_image_files({**self._copies.image_files, _key_of(instance, path): result})
        return result

    async def _read(self, instance: JobInstance, path: str) -> bool | None:
        request = instance.request
        if instance.facts.alive:
            mounts = [other for other in request.container.volumes if is_below(other, path)]
            read = partial(has_files, container=request.instance, path=path, mounts=mounts)
            with suppress(EngineNotFound):  # the container has just exited, or is about to start
                if (result := await self._images.call(read)) is not None:
                    return result
        volume = stored_name(request.job, mount_name(path))
        for copy in image_volumes.list_current(request.project, volume, self._copies):
            async with self._read_copy(copy.copy.name) as helper:
                return await helper.has_files()
        return None if instance.facts.alive else False


def list_paths(instances: Iterable[JobInstance]) -> list[tuple[JobInstance, str]]:
    """Return the paths of each job's last instance. After a restart of the agent, an exited one has only a request."""
    containers = (instance for instance in instances if instance.request.image)
    ordered = sorted(containers, key=lambda instance: (instance.facts.alive, instance.facts.at))
    paths: list[tuple[JobInstance, str]] = []
    for instance in {instance.request.directory_name: instance for instance in ordered}.values():
        kept = (path for path, source in instance.request.container.volumes.items() if source.startswith(MOUNT_PREFIX))
        paths += ((instance, path) for path in sorted({*instance.facts.image_volumes, *kept}))
    return paths


def _key_of(instance: JobInstance, path: str) -> str:
    return report_key(instance.request.project, instance.request.job, path)
