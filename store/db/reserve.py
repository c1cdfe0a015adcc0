"""A file that holds disk space back, so that a server whose disk fills up has time to warn."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path

import structlog

from rmctl.resources.quantities import MIB

log = structlog.get_logger("rmctl.store")
RESERVE_BYTES = 64 * MIB
MIN_FREE_BYTES = 2 * RESERVE_BYTES
"""With less, the reserve would take the space that its release has just provided."""
STARTUP_BYTES = MIB


class Reserve:
    """The `reserve` file of a data directory. Only a SQLite store has one."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "reserve"
        self.is_spent = False
        """Whether this process has released the file, and has had no room for it since."""

    def ensure(self) -> bool:
        """Create the file if there is room. Returns False if there is neither the file nor room for it."""
        with suppress(FileNotFoundError):
            if self._path.stat().st_size == RESERVE_BYTES:
                return True
        if self._free_bytes() < MIN_FREE_BYTES:
            return False
        self.is_spent = False
        try:
            with os.fdopen(os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
                os.posix_fallocate(file.fileno(), 0, RESERVE_BYTES)
        except OSError as error:  # a quota does not show in the free space
            log.debug("cannot create the reserve file", error=str(error))
            self._delete()
            return False
        return True

    def release(self) -> bool:
        """Delete the file, and return True if there was one."""
        if not self._delete():
            return False
        self.is_spent = True
        log.warning("deleted the reserve file to free disk space", path=str(self._path))
        return True

    def release_if_full(self) -> None:
        """Opening a database takes space before the first write."""
        if os.access(self._path, os.F_OK) and self._free_bytes() < STARTUP_BYTES:
            self.release()

    def _delete(self) -> bool:
        try:
            self._path.unlink()
        except OSError:
            return False
        return True

    def _free_bytes(self) -> int:
        return shutil.disk_usage(self._path.parent).free
