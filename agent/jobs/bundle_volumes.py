"""Records which bundle volumes are on this node, and removes them at the server's request.

The engine's name for a volume is reused when a bundle, or a name in its `volumes`, is deleted and created again, but
the volume's ID is not. Each volume's ID is stored in `bundle-volumes/NAME` before the volume is created, and until it
has been removed. A new volume therefore never inherits old data, and a late request cannot remove new data.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import anyio
import structlog
from anyio import to_thread

from rmctl.agent.containers.engine import Engine, EngineError
from rmctl.agent.containers.images import ImageManager
from rmctl.agent.jobs.unclaimed import UnclaimedVolumes
from rmctl.agent.shim.files import PRIVATE_DIRECTORY, replace_json, sync_directory
from rmctl.agent.start_request import StartRequest, directory_name

log = structlog.get_logger()


class BundleVolume(NamedTuple):
    """A volume of a replica (BUNDLE.ROLE). After `disown`, its ID is empty."""

    project: str
    replica: str
    name: str
    id: str

    @property
    def engine_name(self) -> str:
        """The volume's name in the engine. It cannot be a job's volume, because job names contain no underscore."""
        return f"{directory_name(self.project, f'{self.replica}._shared')}.{self.name}"


def bundle_volumes_of(request: StartRequest) -> dict[str, BundleVolume]:
    """Return the bundle volumes that the request mounts, by name."""
    replica = request.job.rpartition(".")[0]
    ids = request.container.bundle_volumes
    return {name: BundleVolume(request.project, replica, name, volume_id) for name, volume_id in ids.items()}


class BundleVolumes:
    """The bundle volumes on this node. `list_running` returns the requests of the instances that are alive."""

    def __init__(
        self,
        data: Path,
        images: ImageManager,
        list_running: Callable[[], Iterable[StartRequest]],
        unclaimed: UnclaimedVolumes,
    ) -> None:
        self._directory = data / "bundle-volumes"
        self._images = images
        self._list_running = list_running
        self._volumes: dict[str, BundleVolume] = {}
        self._lock = anyio.Lock(fast_acquire=True)
        self._unclaimed = unclaimed

    def load(self) -> None:
        """Read the records of a previous agent. The next start that mounts a volume replaces a damaged record."""
        for path in sorted(self._directory.iterdir()) if self._directory.is_dir() else ():
            try:
                volume = BundleVolume(**json.loads(path.read_bytes()))
            except (OSError, ValueError, TypeError) as error:
                log.error("cannot read the record of a volume", path=str(path), reason=str(error))
                continue
            if volume.engine_name == path.name:  # an interrupted write leaves a temporary file
                self._volumes[path.name] = volume

    def list_all(self) -> tuple[BundleVolume, ...]:
        return tuple(self._volumes.values())

    async def prepare(self, request: StartRequest) -> None:
        """Call before each start. Raises EngineError or OSError if the job would inherit a deleted volume's data."""
        for volume in bundle_volumes_of(request).values():
            if self._volumes.get(volume.engine_name) == volume and not self._lock.locked():
                continue
            async with self._lock:
                known = self._volumes.get(volume.engine_name)
                if known is not None and known.id not in ("", volume.id):
                    try:
                        await self._remove(known)
                    except EngineError as error:
                        raise EngineError(f'cannot remove a deleted volume named "{known.name}": {error}') from error
                await self._save(volume)

    async def remove(self, volume: BundleVolume) -> str:
        """Remove a deleted volume, unless a newer one has its name. Returns the error message if that fails.

        The volume then stays listed, so the server asks again. A disowned volume is kept: nobody has deleted it.
        """
        async with self._lock:
            known = self._volumes.get(volume.engine_name)
            try:
                if known is not None and not known.id:
                    self._unclaimed.add(known.engine_name)
                elif known is not None and known.id == volume.id:
                    await self._remove(known)
            except (EngineError, OSError) as error:
                log.error("cannot remove a deleted volume; will retry", volume=volume.engine_name, reason=str(error))
                return str(error)
        return ""

    async def disown(self, ids: Iterable[str]) -> None:
        """Let the next volume with the same name inherit the data of each of these volumes. Raises OSError."""
        lost = set(ids)
        async with self._lock:
            for volume in self.list_all():
                if volume.id in lost:
                    await self._save(volume._replace(id=""))

    async def _remove(self, volume: BundleVolume) -> None:
        for request in self._list_running():  # the engine does not know about a container that is yet to be created
            mounted = bundle_volumes_of(request).get(volume.name)
            if mounted is not None and mounted.engine_name == volume.engine_name and volume.id == mounted.id:
                raise EngineError(f"instance {request.instance} is still using it")
        await self._images.call(partial(Engine.remove_volume, name=volume.engine_name))
        await to_thread.run_sync(self._delete_record, volume)
        del self._volumes[volume.engine_name]

    async def _save(self, volume: BundleVolume) -> None:
        await to_thread.run_sync(self._write_record, volume)
        self._volumes[volume.engine_name] = volume

    def _write_record(self, volume: BundleVolume) -> None:
        self._directory.mkdir(mode=PRIVATE_DIRECTORY, exist_ok=True)
        sync_directory(self._directory.parent)
        replace_json(self._directory / volume.engine_name, volume._asdict())

    def _delete_record(self, volume: BundleVolume) -> None:
        (self._directory / volume.engine_name).unlink(missing_ok=True)
        sync_directory(self._directory)
