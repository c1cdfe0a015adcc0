"""Finds the reasons why a backup would not bring back the data that a job keeps at the volume's mount point."""

from __future__ import annotations

import posixpath
from collections import Counter
from collections.abc import Collection, Iterable
from functools import partial
from typing import NamedTuple

from rmctl.agent.containers.engine import EngineNotFound
from rmctl.agent.containers.images import ImageManager
from rmctl.agent.containers.volumes import has_files
from rmctl.agent.jobs import image_volumes
from rmctl.agent.jobs.containers import mount_points
from rmctl.agent.jobs.instance import JobInstance
from rmctl.agent.jobs.volume_copies import Copies
from rmctl.agent.volumes.helper import Helper, Helpers, OperationFailed
from rmctl.resources.records.image_volumes import MOUNT_PREFIX, is_below, mount_name, stored_name
from rmctl.resources.records.messages import abridged

FIND_FILE = "find /data/volume ! -type d -print -quit 2>/dev/null || :"
LIST_DIRECTORY = r"""
cd "/data/volume/$1" 2>/dev/null || exit 0
shopt -s dotglob nullglob
for entry in *; do
    if [[ -d $entry && ! -L $entry && $(find "./$entry" ! -type d -print -quit 2>/dev/null) ]]; then entry+=/; fi
    printf '%s\n' "$entry"
done
"""
"""Prints the top-level names, with a slash after each directory that contains a file."""
FIND_PARENTS = r"""
names=(); for name; do names+=(-o -name "$name"); done
find /data/volume -mindepth 1 -maxdepth 5 \( -false "${names[@]}" \) -printf '%h\n' 2>/dev/null | head -1000 || :
"""
MAX_SEARCHED_NAMES = 20
MAX_NAMED = 3
MOVE_TO_NAMED_VOLUME = (
    "first save that data, then mount a named volume at exactly that path, which starts empty, and import the data"
)


class Directory(NamedTuple):
    """The directory that a tar dump represents: its mount point in the job, and its path within the volume."""

    mount_point: str
    relative: str

    @classmethod
    def of(cls, instance: JobInstance, copy: str, path: str) -> Directory:
        """An empty `path` stands for the mount point. Raises OperationFailed."""
        points = mount_points(instance.request, copy)
        for point in points:
            if path in ("", point) or is_below(path, point):
                if path and (other := _find_cover(instance, point, path, points)):
                    mounted = f"{instance.request.job} mounts something else at {other}"
                    raise OperationFailed(
                        f'dump.path "{path}" is not in the volume: {mounted}; back up that volume instead'
                    )
                return cls(point, posixpath.relpath(path or point, point))
        mounted = f"at {' and '.join(points)}" if points else "nowhere"
        raise OperationFailed(f'dump.path "{path}" is not in the volume, which {instance.request.job} mounts {mounted}')

    def __str__(self) -> str:
        return posixpath.normpath(f"{self.mount_point}/{self.relative}")

    async def list_entries(self, helper: Helper) -> set[str]:
        return lines_of(await helper.run(f"list {self}", LIST_DIRECTORY, self.relative))


def _find_cover(instance: JobInstance, point: str, path: str, own: Collection[str]) -> str:
    """Return the mount below `point` that holds `path`. An image's `VOLUME` is reported by `Omissions`."""
    volumes = instance.request.container.volumes
    mounted = (posixpath.normpath(other) for other, source in volumes.items() if not source.startswith(MOUNT_PREFIX))
    below = (other for other in mounted if other not in own and is_below(other, point))
    return max((other for other in below if other == path or is_below(path, other)), default="")


def lines_of(output: bytes) -> set[str]:
    return set(output.decode(errors="replace").split("\n")) - {"", "."}


async def find_mismatch(
    helper: Helper, directory: Directory, before: Collection[str], archived: set[str]
) -> str | None:
    """Compare an archive's top-level names with the directory's, from `before` the dump and from now.

    A dump may add or skip a few files, as pg_basebackup does, but no directory that has any.
    """
    after = await directory.list_entries(helper)
    skipped = sorted(name for name in after if name in before and name.endswith("/") and name[:-1] not in archived)
    foreign = sorted(archived - {name.removesuffix("/") for name in (*before, *after)})
    if skipped:
        problem = f"its archive lacks {abridged(skipped, MAX_NAMED)} in {directory}"
    elif len(foreign) * 2 > len(archived):
        problem = f"its archive has {abridged(foreign, MAX_NAMED)}, which {directory} does not"
    else:
        return None
    likely = await _find_likely_path(helper, directory, archived)
    return f"{problem}; set dump.path to {likely or 'the directory in the volume that the archive represents'}"


async def _find_likely_path(helper: Helper, directory: Directory, archived: set[str]) -> str:
    names = sorted(archived)[:MAX_SEARCHED_NAMES]
    printed = await helper.run("search the volume", FIND_PARENTS, *names)
    for parent, count in Counter(printed.decode(errors="replace").splitlines()).most_common():
        other = directory._replace(relative=posixpath.relpath(parent, "/data/volume"))
        if count * 2 > len(names) and other != directory:
            return str(other)
    return ""


class Omissions(NamedTuple):
    """Looks for data that a job has in an image's `VOLUME`, where its user expects it to be in a named volume."""

    images: ImageManager
    copies: Copies
    helpers: Helpers

    async def find(self, helper: Helper, copy: str, instances: Iterable[JobInstance]) -> str | None:
        """Check the `VOLUME` paths below the copy's mount points and, if the copy is empty, those above them."""
        ordered = sorted(instances, key=lambda instance: (instance.facts.alive, instance.facts.at))
        for instance in {instance.request.directory_name: instance for instance in ordered}.values():
            points = mount_points(instance.request, copy)
            for path in _list_paths(instance):
                is_hidden = any(is_below(path, point) for point in points)
                is_bypassed = any(is_below(point, path) for point in points) and not await _has_files(helper)
                if (is_hidden or is_bypassed) and await self._has_data(instance, path):
                    where = f"{path}, which is a separate VOLUME of the image {instance.request.image}"
                    return f"it lacks the data in {where}; {MOVE_TO_NAMED_VOLUME}"
        return None

    async def _has_data(self, instance: JobInstance, path: str) -> bool:
        request = instance.request
        if instance.facts.alive:
            try:
                return await self.images.call(partial(has_files, container=request.instance, path=path))
            except EngineNotFound:
                pass  # the container has just exited, or is about to start
        volume = stored_name(request.job, mount_name(path))
        for copy in image_volumes.list_current(request.project, volume, self.copies):
            async with self.helpers.open(copy.copy.name) as helper:
                return await _has_files(helper)
        return False


def _list_paths(instance: JobInstance) -> list[str]:
    """After a restart of the agent, an exited instance has only its request."""
    kept = (path for path, source in instance.request.container.volumes.items() if source.startswith(MOUNT_PREFIX))
    return sorted({*instance.facts.image_volumes, *kept})


async def _has_files(helper: Helper) -> bool:
    return bool(await helper.run("read the volume", FIND_FILE))
