"""Names the volumes that stand in for the `VOLUME` paths of a job's image."""

from __future__ import annotations

import hashlib
import re
from pathlib import PurePosixPath

MOUNT_PREFIX = "IMAGE-"
"""Begins such a volume's name in a start request. Names in a spec are lowercase."""
NAME_PREFIX = "image-volume-"
STORED_NAME = re.compile(rf"([^.]+\.[^.]+\.[^.]+)\.{NAME_PREFIX}[0-9a-f]{{12}}")
MAX_PATHS = 32
MAX_PATH_LENGTH = 1024


def mount_name(path: str) -> str:
    return MOUNT_PREFIX + hashlib.sha256(path.encode()).hexdigest()[:12]


def stored_name(job: str, mount: str) -> str:
    """Return the name of the volume resource. `job` is BUNDLE.ROLE.JOB."""
    return f"{job}.{NAME_PREFIX}{mount.removeprefix(MOUNT_PREFIX)}"


def mount_of(volume: str) -> str:
    """The inverse of `stored_name`."""
    return MOUNT_PREFIX + volume.rpartition(NAME_PREFIX)[2]


def find_job(volume: str) -> str | None:
    """Return the job whose image declares the volume, or None for a named volume."""
    match = STORED_NAME.fullmatch(volume)
    return match[1] if match else None


def is_reportable(path: str) -> bool:
    return len(path) <= MAX_PATH_LENGTH and path.isprintable()


def is_below(path: str, directory: str) -> bool:
    return PurePosixPath(directory) in PurePosixPath(path).parents
