"""Names the volumes that stand in for the `VOLUME` paths of a job's image."""

from __future__ import annotations

import hashlib
import re
from pathlib import PurePosixPath

from rmctl.resources.names import job_display_name

MOUNT_PREFIX = "IMAGE-"
"""Begins such a volume's name in a start request. Names in a spec are lowercase."""
NAME_PREFIX = "image-volume-"
STORED_NAME = re.compile(rf"([^.]+\.[^.]+\.[^.]+)\.{NAME_PREFIX}[0-9a-f]{{12}}")
MAX_PATHS = 32
MAX_PATH_LENGTH = 1024
MOVE_TO_NAMED_VOLUME = (
    "to back it up, import the data into a new named volume, and only then mount that at exactly this path "
    """(see "Undeclared data" in docs/reference/data-rules.md)"""
)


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


def report_key(project: str, job: str, path: str) -> str:
    """Return the key under which a node reports whether the path has files, even if the job does not keep them."""
    return f"{project}/{stored_name(job, mount_name(path))}"


def describe_files(job: str, path: str, *, is_certain: bool = True) -> str:
    return f"{job_display_name(job)} {'has' if is_certain else 'may have'} files in its image's VOLUME {path}"


def describe_addition(path: str) -> str:
    """Return words that follow the job's name."""
    return f"now has the VOLUME {path} from its image, and mounts nothing there, so data in it has no backup"


def is_reportable(path: str) -> bool:
    return len(path) <= MAX_PATH_LENGTH and path.isprintable()


def is_below(path: str, directory: str) -> bool:
    return PurePosixPath(directory) in PurePosixPath(path).parents
