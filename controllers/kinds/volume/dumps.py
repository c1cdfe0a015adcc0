"""Tells the nodes which directory of a volume a `tar` dump represents."""

from __future__ import annotations

import posixpath

from rmctl.controllers.kinds.volume.decision import VolumeDecisionBuilder
from rmctl.resources.kinds.volume import Volume
from rmctl.resources.records.image_volumes import is_below
from rmctl.resources.records.images import split_mode


def path_of(volume: Volume) -> str:
    """Return `dump.path`, or an empty string if the archive represents the mount point."""
    dump = None if volume.spec.backup is None else volume.spec.backup.dump
    return "" if dump is None or dump.path is None else posixpath.normpath(f"/{dump.path.lstrip('/')}")


def find_directory(builder: VolumeDecisionBuilder) -> str:
    """Return `dump.path` relative to the mount point, for the backups that were taken before it was set."""
    path = path_of(builder.volume)
    for job in builder.view.users if path else ():
        for point, source in ({} if job.spec.container is None else job.spec.container.volumes).items():
            if job.spec.volumes.get(split_mode(source)[0]) == builder.volume.name and is_below(path, point):
                return posixpath.relpath(path, point)
    return ""
