"""Crash-safe file writes: files are synced and replaced atomically, except for the fence, which is written in place.

Space can be reserved for a file, so that it can be written even when the disk is full.

Like every module that the shim imports, this one uses only the standard library.
"""

from __future__ import annotations

import ctypes
import json
import os
import struct
from typing import Any, BinaryIO

PRIVATE_FILE = 0o600
PRIVATE_DIRECTORY = 0o700
FENCE = struct.Struct("<dd")
RESERVED_BYTES = 4096
MFD_CLOEXEC = 1


def replace(path: str | os.PathLike[str], data: bytes) -> None:
    """Replace a file atomically. After a power loss, it has either the old or the new content."""
    path = os.fspath(path)
    with _open_new(path) as file:
        file.write(data)
        file.truncate()  # truncate after writing, to reuse the space that `reserve` allocated
        file.flush()
        os.fsync(file.fileno())
    os.replace(path + ".new", path)
    sync_directory(os.path.dirname(path))


def reserve(path: str | os.PathLike[str]) -> None:
    """Preallocate RESERVED_BYTES for the next `replace` of this file, so that it succeeds on a full disk."""
    with _open_new(os.fspath(path)) as file:
        file.write(bytes(RESERVED_BYTES))


def _open_new(path: str) -> BinaryIO:
    """Open the temporary file for `path`, without truncating it."""
    return os.fdopen(os.open(path + ".new", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, PRIVATE_FILE), "wb")


def replace_json(path: str | os.PathLike[str], value: object) -> None:
    replace(path, json.dumps(value, separators=(",", ":")).encode())


def sync_directory(path: str | os.PathLike[str]) -> None:
    handle = os.open(path or ".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


def read_json(path: str | os.PathLike[str]) -> dict[str, Any] | None:
    """Return the JSON object in a file, or None if the file is missing or invalid."""
    try:
        with open(path, "rb") as file:
            value = json.load(file)
    except (OSError, ValueError):
        return None
    return value if isinstance(value, dict) else None


def memory_file(data: bytes) -> int:
    """Return a descriptor of an anonymous in-memory file that holds `data`, at offset 0. Raises OSError.

    Some builds of Python lack `os.memfd_create`, and glibc has had the function only since 2.27.
    """
    create = getattr(ctypes.CDLL(None), "memfd_create", None)
    handle: int = -1 if create is None else create(b"rmctl", MFD_CLOEXEC)
    if handle < 0:
        handle = os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, PRIVATE_FILE)  # noqa: S108 - no name
    try:
        with open(handle, "wb", closefd=False) as file:
            file.write(data)
        os.lseek(handle, 0, os.SEEK_SET)
    except OSError:
        os.close(handle)
        raise
    return handle


def write_fence(path: str | os.PathLike[str], deadline: float) -> None:
    """Store the deadline, in seconds since boot. It is written in place so that this works on a full disk."""
    handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, PRIVATE_FILE)
    try:
        os.pwrite(handle, FENCE.pack(deadline, deadline), 0)
    finally:
        os.close(handle)


def read_fence(path: str | os.PathLike[str]) -> float:
    """Return the deadline, or 0 (already expired) if there is none. A torn read returns the earlier deadline."""
    try:
        with open(path, "rb") as file:
            return float(min(FENCE.unpack(file.read(FENCE.size))))
    except (OSError, struct.error):
        return 0.0
