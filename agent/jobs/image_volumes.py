"""Gives a job a copy for each `VOLUME` of its image, and retires those copies when the job is deleted.

Only the node knows the image, so it creates these copies on its own, and the server learns of them from its reports.
"""

from __future__ import annotations

import posixpath
import secrets
import time
from collections.abc import Iterable
from dataclasses import replace
from functools import partial

from rmctl.agent.containers.engine import Engine
from rmctl.agent.containers.images import ImageManager
from rmctl.agent.jobs.volume_copies import Copies
from rmctl.agent.start_request import StartRequest
from rmctl.resources.records.copies import CopyRef, CopyReport, Mount, legacy_name
from rmctl.resources.records.image_volumes import MOUNT_PREFIX, find_job, mount_name, stored_name
from rmctl.resources.records.images import JOB_DIRECTORY


async def list_paths(request: StartRequest, images: ImageManager, files: Iterable[str] = ()) -> tuple[str, ...]:
    """Return the image's `VOLUME` paths at which the job mounts nothing else. Raises EngineError."""
    container = request.container
    image = images.name_for_engine(request.image, container.image_digest)
    declared = await images.call(partial(Engine.volumes_of_image, reference=image))
    mounted = (path for path, source in container.volumes.items() if not source.startswith(MOUNT_PREFIX))
    taken = {*map(posixpath.normpath, (*mounted, *container.options.tmpfs, *files)), JOB_DIRECTORY}
    return tuple(sorted({posixpath.normpath(f"/{path.lstrip('/')}") for path in declared if ":" not in path} - taken))


async def attach(request: StartRequest, paths: Iterable[str], copies: Copies) -> StartRequest:
    """Return the request with a copy mounted at each path, if the job keeps them. Raises EngineError and OSError."""
    container = request.container
    volumes = dict(container.volumes)
    files = set(map(mount_name, container.kept_files))
    mounts = {
        name: mount for name, mount in container.mounts.items() if name in files or not name.startswith(MOUNT_PREFIX)
    }
    for path in paths if container.keep_image_volumes else ():
        volumes[path] = name = mount_name(path)
        mounts[name] = Mount(await find_copy(request, name, copies) or await create_copy(request, name, copies))
    return replace(request, container=replace(container, volumes=volumes, mounts=mounts))


async def find_copy(request: StartRequest, mount: str, copies: Copies) -> CopyRef | None:
    """Take the copy that the server has named, or else the one that the job used last, and retire the others."""
    await copies.refresh()
    named = request.container.mounts.get(mount)
    current = list_current(request.project, stored_name(request.job, mount), copies)
    wanted = None if named is None else copies.find(named.copy.name)
    if named is not None and wanted is not None and not wanted.missing:
        chosen = named.copy
        if wanted.state == "retired":  # an undo has asked for it while its job was being deleted
            await copies.set_state(chosen, "current")
    elif current:
        chosen = current[-1].copy
    else:
        return None
    for other in current:
        if other.copy.name != chosen.name:
            await copies.set_state(other.copy, "retired")
    return chosen


async def create_copy(request: StartRequest, mount: str, copies: Copies) -> CopyRef:
    copy_id = f"{int(time.time() * 1000):011x}{secrets.token_hex(3)[:5]}"
    name = f"{legacy_name(request.project, request.job, mount)}-{copy_id}"
    copy = CopyRef(name, request.project, stored_name(request.job, mount), copy_id)
    async with copies.lock(name):
        await copies.create(copy, is_current=True)
    return copy


def list_current(project: str, volume: str, copies: Copies) -> list[CopyReport]:
    return [copy for copy in _list_current(project, copies) if copy.copy.volume == volume]


async def retire_all(project: str, job: str, copies: Copies) -> None:
    """Keep a deleted job's copies from a new job with the same name. Raises EngineError and OSError."""
    await copies.refresh()
    for copy in _list_current(project, copies):
        if find_job(copy.copy.volume) == job:
            await copies.set_state(copy.copy, "retired")


def _list_current(project: str, copies: Copies) -> list[CopyReport]:
    present = (copy for copy in copies.list_all() or () if not copy.missing)
    return [copy for copy in present if copy.copy.project == project and copy.state == "current"]
