"""Carries a container's changes to a mounted file from one instance to the next.

An instance mounts a file in its own directory. Most such files never change, and need nothing more. One that does gets
a copy like that of an image's `VOLUME`, which holds it between instances, and which can be moved and retired.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from anyio import to_thread

from rmctl.agent.jobs import image_volumes
from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.jobs.volume_copies import Copies
from rmctl.agent.shim.files import read_json, replace_json
from rmctl.agent.volumes.helper import Helpers
from rmctl.resources.canonical_json import Document
from rmctl.resources.records.copies import Mount
from rmctl.resources.records.image_volumes import mount_name, stored_name

LOAD = """
if [ "$(cat /data/volume/source 2>/dev/null)" = "$2" ]; then cp -p /data/volume/content "/files/$1"; echo loaded; fi
"""
SAVE = """
cd /data/volume
cp -p "/files/$1" content.new; sync content.new; mv content.new content
echo "$2" >source.new; sync source.new; mv source.new source; sync .
"""
"""`source` holds the digest of the file as the manifest has it."""


class KeptFiles:
    """The methods raise EngineError, JobRejected and OSError."""

    def __init__(self, copies: Copies, helpers: Helpers) -> None:
        self._copies = copies
        self._helpers = helpers

    async def load(self, instance: JobInstance, mounts: Mapping[str, str]) -> dict[str, str]:
        """Put the job's changes into its freshly written files, and return the mounts with those files writable."""
        result = dict(mounts)
        for path in instance.request.container.kept_files:
            target = path if path in mounts else f"{path}:ro"
            if target in mounts and (record := await to_thread.run_sync(_describe, Path(mounts[target]))):
                result[path] = result.pop(target)
                record["copy"] = await self._load(instance, path, record)
                await to_thread.run_sync(replace_json, instance.directory.unsaved_file(mount_name(path)), record)
        return result

    async def _load(self, instance: JobInstance, path: str, record: Document) -> str:
        """Return the name of the copy that had the file, or an empty string."""
        request, file = instance.request, Path(record["file"])
        if (copy := await image_volumes.find_copy(request, mount_name(path), self._copies)) is None:
            return ""
        container = replace(request.container, mounts={mount_name(path): Mount(copy)}, kept_files=())
        await self._copies.open(replace(request, container=container), ())
        async with self._helpers.open(copy.name, binds=[f"{file.parent}:/files"]) as helper:
            is_loaded = bool(await helper.run(f"restore {path}", LOAD, file.name, record["source"]))
        if not is_loaded:  # the manifest has replaced the file
            await self._copies.set_state(copy, "retired")
        return copy.name if is_loaded else ""

    async def check(self, instance: JobInstance, path: str) -> bool:
        """Return whether the job has changed the file. If the instance has exited, retry a failed save."""
        if not instance.facts.alive:
            await self.save(instance, path)
        marker = instance.directory.unsaved_file(mount_name(path))
        async with self._copies.lock(str(marker)):
            record = await to_thread.run_sync(read_json, marker)
            if record is None:
                volume = stored_name(instance.request.job, mount_name(path))
                return bool(image_volumes.list_current(instance.request.project, volume, self._copies))
            if not record["copy"] and await to_thread.run_sync(_has_changed, record):
                record = await self._add_copy(instance, path, record)  # so that a move has a volume to begin with
            return bool(record["copy"])

    async def save(self, instance: JobInstance, path: str) -> bool | None:
        """Store an exited instance's file if it has changed, and return whether it has. None if that is done."""
        marker = instance.directory.unsaved_file(mount_name(path))
        async with self._copies.lock(str(marker)):
            if (record := await to_thread.run_sync(read_json, marker)) is None:
                return None
            if record["copy"] or await to_thread.run_sync(_has_changed, record):
                await self._copies.refresh()
                if (copy := self._copies.find(record["copy"])) is None or copy.missing:
                    record = await self._add_copy(instance, path, record)
                file = Path(record["file"])
                binds = [f"{file.parent}:/files:ro"]
                async with self._helpers.open(record["copy"], writable=True, binds=binds) as helper:
                    await helper.run(f"save {path}", SAVE, file.name, record["source"])
            await to_thread.run_sync(marker.unlink)
            return bool(record["copy"])

    async def _add_copy(self, instance: JobInstance, path: str, record: Document) -> Document:
        """Use the current copy if an interrupted call has created one."""
        request, mount = instance.request, mount_name(path)
        current = image_volumes.list_current(request.project, stored_name(request.job, mount), self._copies)
        copy = current[-1].copy if current else await image_volumes.create_copy(request, mount, self._copies)
        record = record | {"copy": copy.name}
        await to_thread.run_sync(replace_json, instance.directory.unsaved_file(mount), record)
        return record


def _describe(file: Path) -> Document:
    """Return the record of a file that has just been written. Empty for a blob that is a directory."""
    if file.is_symlink() or not file.is_file():
        return {}
    return {"file": str(file), "source": _digest_of(file), "writtenAt": file.stat().st_ctime_ns}


def _has_changed(record: Document) -> bool:
    file = Path(record["file"])
    try:
        return bool(file.stat().st_ctime_ns != record["writtenAt"] and _digest_of(file) != record["source"])
    except PermissionError:  # the container has taken it over
        return True


def _digest_of(file: Path) -> str:
    with file.open("rb") as opened:
        return hashlib.file_digest(opened, "sha256").hexdigest()
