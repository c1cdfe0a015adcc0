"""Writes files that survive a crash: replaced atomically and synced, or for the fence overwritten in place.

A reserved file can also be written when the disk is full.

Uses only the standard library, as everything that the shim imports.
"""

from __future__ import annotations

import ctypes
import json
import os
import struct
from typing import Any, BinaryIO

PRIVATE_FILE = 0o600
PRIVATE_FOLDER = 0o700
FENCE = struct.Struct("<dd")
RESERVED_BYTES = 4096
MFD_CLOEXEC = 1


def replace(path: str | os.PathLike[str], data: bytes) -> None:
    """Replace a file atomically. Even after a power loss it has its old or its new content."""
    path = os.fspath(path)
    with _open_new(path) as file:
        file.write(data)
        file.truncate()  # only now, to use the space that `reserve` has taken
        file.flush()
        os.fsync(file.fileno())
    os.replace(path + ".new", path)
    sync_folder(os.path.dirname(path))


def reserve(path: str | os.PathLike[str]) -> None:
    """Take the space for the next `replace` of this file, at most RESERVED_BYTES, so that it works on a full disk."""
    with _open_new(os.fspath(path)) as file:
        file.write(bytes(RESERVED_BYTES))


def _open_new(path: str) -> BinaryIO:
    """The file that becomes `path` once it is complete, with the content that it may have."""
    return os.fdopen(os.open(path + ".new", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, PRIVATE_FILE), "wb")


def replace_json(path: str | os.PathLike[str], value: object) -> None:
    replace(path, json.dumps(value, separators=(",", ":")).encode())


def sync_folder(path: str | os.PathLike[str]) -> None:
    handle = os.open(path or ".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


def read_json(path: str | os.PathLike[str]) -> dict[str, Any] | None:
    """The JSON object in a file, or None if there is none."""
    try:
        with open(path, "rb") as file:
            value = json.load(file)
    except (OSError, ValueError):
        return None
    return value if isinstance(value, dict) else None


def memory_file(data: bytes) -> int:
    """A descriptor of an unnamed file in memory, positioned at the start of `data`. Raises OSError.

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
    """Store the deadline, in seconds since boot. Written in place, so that it also works on a full disk."""
    handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, PRIVATE_FILE)
    try:
        os.pwrite(handle, FENCE.pack(deadline, deadline), 0)
    finally:
        os.close(handle)


def read_fence(path: str | os.PathLike[str]) -> float:
    """The deadline. During a write it is the earlier one; 0, which has passed, if there is none."""
    try:
        with open(path, "rb") as file:
            return float(min(FENCE.unpack(file.read(FENCE.size))))
    except (OSError, struct.error):
        return 0.0
