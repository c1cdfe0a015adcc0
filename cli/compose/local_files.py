"""Access to the files that a compose project mounts."""

from __future__ import annotations

import os
import stat
from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple, Protocol

PLACEHOLDERS = frozenset({".gitkeep", ".gitignore", ".keep", ".DS_Store"})
"""A directory that contains only these files counts as empty."""


class PathKind(Enum):
    MISSING = auto()
    EMPTY_DIRECTORY = auto()
    DIRECTORY = auto()
    FILE = auto()
    SPECIAL = auto()
    """A socket, pipe or device."""


class LocalPath(NamedTuple):
    """`resolved` is absolute, and has no symlinks."""

    kind: PathKind
    resolved: Path
    size_bytes: int = 0
    is_executable: bool = False


class LocalFiles(Protocol):
    """Both methods raise OSError."""

    def inspect(self, path: Path) -> LocalPath: ...

    def read(self, path: Path) -> bytes: ...


class DiskFiles:
    """This machine's files. A leading `~` is the user's home directory."""

    def inspect(self, path: Path) -> LocalPath:
        # The pathlib equivalents raise RuntimeError for an unknown user or a symlink loop.
        resolved = Path(os.path.realpath(os.path.expanduser(path)))  # noqa: PTH111
        try:
            status = resolved.stat()
        except FileNotFoundError:
            return LocalPath(PathKind.MISSING, resolved)
        if stat.S_ISREG(status.st_mode):
            return LocalPath(PathKind.FILE, resolved, status.st_size, bool(status.st_mode & stat.S_IXUSR))
        if not stat.S_ISDIR(status.st_mode):
            return LocalPath(PathKind.SPECIAL, resolved)
        is_empty = all(entry.name in PLACEHOLDERS for entry in resolved.iterdir())
        return LocalPath(PathKind.EMPTY_DIRECTORY if is_empty else PathKind.DIRECTORY, resolved)

    def read(self, path: Path) -> bytes:
        return path.read_bytes()
