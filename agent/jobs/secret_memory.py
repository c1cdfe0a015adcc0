"""Folders in memory for the secret files of instances, so that no secret is written to disk."""

from __future__ import annotations

import errno
import hashlib
import os
import shutil
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from threading import Lock

from rmctl.agent.errors import Refusal
from rmctl.agent.shim.files import PRIVATE_FOLDER
from rmctl.resources.records.effect import NO_PROGRAM

IN_MEMORY = ("tmpfs", "ramfs")
NO_MEMORY = "files: this node has no file system in memory for secrets; mount a tmpfs at /dev/shm"


def usual_places() -> tuple[Path, ...]:
    own = os.environ.get("XDG_RUNTIME_DIR")
    return (Path("/dev/shm"), *([Path(own)] if own else []))  # noqa: S108  only folders of this user are used in it


class SecretMemory:
    """The folders of one agent, known by its data folder."""

    def __init__(self, data: Path, places: Sequence[Path] | None = None) -> None:
        digest = hashlib.sha256(os.fsencode(data.absolute())).hexdigest()[:16]
        self._lock = Lock()
        self._folders = [place / f"rmctl-{os.getuid()}-{digest}" for place in places or usual_places()]

    def open(self, instance: str) -> Path:
        """Create the folder of an instance. Raises Refusal if no place on this node is in memory, and OSError."""
        folder = next((folder for folder in self._folders if is_in_memory(folder.parent)), None)
        if folder is None:
            raise Refusal(NO_PROGRAM, NO_MEMORY)
        with self._lock:
            for made in (folder, folder / instance):
                made.mkdir(mode=PRIVATE_FOLDER, exist_ok=True)
        if not _is_private(folder):
            raise PermissionError(errno.EPERM, f"others may enter {folder}: remove it")
        return folder / instance

    def list_all(self) -> list[Path]:
        """The directories of all instances, ignoring any that another user could have created."""
        directories: list[Path] = []
        for folder in self._folders:
            with suppress(OSError):
                directories += sorted(folder.iterdir()) if _is_private(folder) else ()
        return directories

    def remove(self, instance: str) -> None:
        """Remove the folder of an instance, and the one above it with the last of them."""
        for folder in self._folders:
            shutil.rmtree(folder / instance, ignore_errors=True)
            with self._lock, suppress(OSError):
                folder.rmdir()

    def sweep(self, alive: Collection[str]) -> None:
        """Remove the folders of all other instances."""
        for folder in self._folders:
            with suppress(OSError):
                for name in {path.name for path in folder.iterdir()} - set(alive):
                    self.remove(name)


def _is_private(folder: Path) -> bool:
    found = folder.lstat()
    return found.st_uid == os.getuid() and found.st_mode & 0o777 == PRIVATE_FOLDER


def is_in_memory(place: Path) -> bool:
    try:
        device = place.stat().st_dev
        mounts = Path("/proc/self/mountinfo").read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return False
    number = f"{os.major(device)}:{os.minor(device)}"
    kinds = (mount.partition(" - ")[2].split(" ")[0] for mount in mounts if mount.split(" ")[2] == number)
    return next(kinds, "") in IN_MEMORY
