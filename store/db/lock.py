"""The data directory lock, which ensures that only one server uses a directory."""

from __future__ import annotations

import fcntl
import json
import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rmctl.store.errors import Owned

LOCK_FILE_BYTES = 128
"""The fixed size of the lock file, so that a power loss cannot leave its contents half written."""


@dataclass
class DirectoryLock:
    """An exclusive lock on a data directory, held until `release` is called or the process exits.

    The lock file is never removed. It records the last holder, the store's ID and its newest revision. The directory
    itself is also locked, so that deleting the file does not admit a second server.
    """

    path: Path
    descriptor: int
    directory: int
    store: str
    revision: int = 0
    _holder: str = "{}"

    def record_store_id(self, store: str) -> None:
        """Record the store's ID, so that the next startup can detect a missing database."""
        self.store = store
        self._holder = json.dumps({"pid": os.getpid(), "store": store})
        self._write()

    def record_revision(self, revision: int) -> None:
        """Record the newest durable revision, so that the next startup can detect lost changes.

        Errors are ignored, because they must not fail a write that is already durable.
        """
        self.revision = revision
        with suppress(OSError):
            self._write()

    def _write(self) -> None:
        """Rewrite the file. This runs on every commit, so it avoids the JSON encoder."""
        text = f'{self._holder[:-1]}, "revision": {self.revision}}}'
        os.pwrite(self.descriptor, text.ljust(LOCK_FILE_BYTES).encode(), 0)

    def release(self) -> None:
        os.close(self.descriptor)
        os.close(self.directory)


def lock_directory(directory: Path) -> DirectoryLock:
    """Acquire the lock. Raises Owned, naming the holder's PID, if it is already held."""
    path = directory / "lock"
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    directory_descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        for fd in (descriptor, directory_descriptor):
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        pid = _read(descriptor).get("pid", "unknown")
        os.close(descriptor)
        os.close(directory_descriptor)
        raise Owned(f"another server (pid {pid}) owns {directory}") from None
    contents = _read(descriptor)
    lock = DirectoryLock(
        path, descriptor, directory_descriptor, str(contents.get("store", "")), int(contents.get("revision", 0))
    )
    lock.record_store_id(lock.store)
    return lock


def read_holder(directory: Path) -> tuple[int | None, str]:
    """Return the PID and the store ID of the lock's last holder, or (None, "") if they cannot be read."""
    try:
        with (directory / "lock").open("rb") as file:
            contents = _read(file.fileno())
    except OSError:
        return None, ""
    return contents.get("pid"), str(contents.get("store", ""))


def _read(descriptor: int) -> dict[str, Any]:
    try:
        contents = json.loads(os.pread(descriptor, 4096, 0))
    except ValueError:
        return {}
    return contents if isinstance(contents, dict) else {}
