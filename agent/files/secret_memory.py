"""In-memory directories for instances' secret files, so that secrets are never written to disk."""

from __future__ import annotations

import errno
import hashlib
import os
import shutil
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from threading import Lock

from rmctl.agent.errors import JobRejected
from rmctl.agent.shim.files import PRIVATE_DIRECTORY
from rmctl.resources.records.effect import NO_PROGRAM

MEMORY_FILE_SYSTEMS = ("tmpfs", "ramfs")
OWNERS_ROOT = Path("/run")
"""Unlike in /dev/shm, no user can take a name here, and logind does not remove a user's files at logout."""
SEARCHABLE_DIRECTORY = 0o711
NO_TMPFS = "files: this node has no in-memory file system for secrets; mount a tmpfs at /dev/shm"


def default_roots() -> tuple[Path, ...]:
    runtime_dir = os.environ.get("XDG_RUNTIME_DIR")
    return (Path("/dev/shm"), *([Path(runtime_dir)] if runtime_dir else []))  # noqa: S108  ownership is checked


class SecretMemory:
    """One agent's secret directories, named after a hash of its data directory path."""

    def __init__(self, data: Path, roots: Sequence[Path] | None = None) -> None:
        digest = hashlib.sha256(os.fsencode(data.absolute())).hexdigest()[:16]
        self._lock = Lock()
        self.directories = [root / f"rmctl-{os.getuid()}-{digest}" for root in roots or default_roots()]

    def open(self, instance: str, *, has_owner: bool = False) -> Path:
        """Create an instance's directory. Raises JobRejected if the node has no in-memory file system, or OSError.

        An owner must be able to reach its secrets, so only their own modes protect them.
        """
        directory = next((directory for directory in self.directories if is_in_memory(directory.parent)), None)
        if directory is None:
            raise JobRejected(NO_PROGRAM, NO_TMPFS)
        with self._lock:
            directory.mkdir(mode=PRIVATE_DIRECTORY, exist_ok=True)
            if not _is_private(directory):
                raise PermissionError(errno.EPERM, f"{directory} is accessible to other users: remove it")
            (directory / instance).mkdir(mode=PRIVATE_DIRECTORY, exist_ok=True)
            for path in (directory, directory / instance) if has_owner else ():
                path.chmod(SEARCHABLE_DIRECTORY)
        return directory / instance

    def list_all(self) -> list[Path]:
        """Return all instance directories, ignoring any that another user could have created."""
        directories: list[Path] = []
        for directory in self.directories:
            with suppress(OSError):
                directories += sorted(directory.iterdir()) if _is_private(directory) else ()
        return directories

    def remove(self, instance: str) -> None:
        """Remove an instance's directory, and its parent if that is now empty."""
        for directory in self.directories:
            with self._lock, suppress(OSError):
                if _is_private(directory):
                    shutil.rmtree(directory / instance, ignore_errors=True)
                    directory.rmdir()

    def sweep(self, alive: Collection[str]) -> None:
        """Remove the directories of all instances that are not in `alive`."""
        for name in {path.name for path in self.list_all()} - set(alive):
            self.remove(name)


def _is_private(directory: Path) -> bool:
    stat = directory.lstat()
    return stat.st_uid == os.getuid() and stat.st_mode & 0o777 in (PRIVATE_DIRECTORY, SEARCHABLE_DIRECTORY)


def is_in_memory(path: Path) -> bool:
    try:
        device = path.stat().st_dev
        mounts = Path("/proc/self/mountinfo").read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return False
    number = f"{os.major(device)}:{os.minor(device)}"
    kinds = (mount.partition(" - ")[2].split(" ")[0] for mount in mounts if mount.split(" ")[2] == number)
    return next(kinds, "") in MEMORY_FILE_SYSTEMS
