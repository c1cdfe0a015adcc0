"""Finds out where the node's jobs have data outside their named volumes, such as files in an image's `VOLUME`."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial

import anyio
import structlog

from rmctl.agent.containers.engine import EngineNotFound
from rmctl.agent.containers.images import ImageManager
from rmctl.agent.containers.volumes import has_files
from rmctl.agent.jobs import image_volumes
from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.jobs.supervisor import Supervisor
from rmctl.agent.volumes.helper import Helper
from rmctl.agent.volumes.undeclared_data import CHECK_ERRORS, UndeclaredData, key_of, list_mounted_paths
from rmctl.resources.records.image_volumes import MOUNT_PREFIX, is_below, mount_name, stored_name

MIN_INTERVAL_SECONDS, MAX_INTERVAL_SECONDS = 2.0, 3600.0
MAX_EMPTY_INTERVAL_SECONDS = 300.0

log = structlog.get_logger()


class ImageFiles:
    def __init__(
        self,
        supervisor: Supervisor,
        images: ImageManager,
        read_copy: Callable[[str], AbstractAsyncContextManager[Helper]],
        undeclared_data: UndeclaredData,
    ) -> None:
        self._supervisor, self._images, self._read_copy = supervisor, images, read_copy
        self._copies = supervisor.copies
        self._undeclared_data = undeclared_data

    async def watch(self) -> None:
        """Most jobs write their first file early, so the interval doubles while a path stays empty."""
        schedule: dict[tuple[str, str], tuple[float, float]] = {}
        while True:
            await anyio.sleep(MIN_INTERVAL_SECONDS)
            instances, earlier, schedule = _list_last(self._supervisor.instances()), schedule, {}
            mounted = [(instance, path) for instance in instances for path in list_mounted_paths(instance.request)]
            paths = (*list_paths(instances), *mounted)
            keys = {key_of(instance, path) for instance, path in paths}
            self._copies.note_image_files({key: has for key, has in self._copies.image_files.items() if key in keys})
            for instance, path in paths:
                due, interval = earlier.get((instance.request.instance, path), (0.0, MIN_INTERVAL_SECONDS))
                if due <= anyio.current_time() and (instance.has_run_container or not instance.facts.alive):
                    if await self._is_settled(instance, path):
                        interval = MAX_INTERVAL_SECONDS
                    due, interval = anyio.current_time() + interval, min(2 * interval, MAX_EMPTY_INTERVAL_SECONDS)
                schedule[instance.request.instance, path] = due, interval

    async def _is_settled(self, instance: JobInstance, path: str) -> bool:
        """Check the path, and return True if the result is unlikely to change."""
        is_mounted = path in list_mounted_paths(instance.request)
        try:
            has_data = await (self._undeclared_data.check if is_mounted else self.check)(instance, path)
        except CHECK_ERRORS as error:
            log.warning("cannot check for a job's data", job=instance.request.job, path=path, reason=str(error))
            return False
        return bool(has_data) or not instance.facts.alive

    async def check(self, instance: JobInstance, path: str) -> bool | None:
        """Return whether the path has files, or None if that is unknown, and tell the server."""
        result = await self._read(instance, path)
        if result is not None:
            self._undeclared_data.note(instance, path, has_data=result)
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
    paths: list[tuple[JobInstance, str]] = []
    for instance in _list_last(instances):
        kept = (path for path, source in instance.request.container.volumes.items() if source.startswith(MOUNT_PREFIX))
        paths += ((instance, path) for path in sorted({*instance.facts.image_volumes, *kept}))
    return paths


def _list_last(instances: Iterable[JobInstance]) -> list[JobInstance]:
    containers = (instance for instance in instances if instance.request.image)
    ordered = sorted(containers, key=lambda instance: (instance.facts.alive, instance.facts.at))
    return list({instance.request.directory_name: instance for instance in ordered}.values())
