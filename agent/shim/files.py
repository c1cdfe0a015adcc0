"""Crash-safe file writes: files are replaced atomically, except for the fence, which is written in place.

Space can be reserved for a file, so that it can be written even when the disk is full.

Like every module that the shim imports, this one uses only the standard library. It avoids file objects, which cost
several system calls each.
"""

from __future__ import annotations

import json
import os
import struct
from typing import Any, Literal

from rmctl.agent.shim.native import memfd_create

PRIVATE_FILE = 0o600
PRIVATE_DIRECTORY = 0o700
FENCE = struct.Struct("<dd")
RESERVED_BYTES = 4096
READ_BYTES = 4096
MFD_CLOEXEC = 1

Sync = Literal["all", "content", "none"]
"""What a replaced file holds after a power loss. A crash of the process alone never loses or tears it.

    all      the new content
    content  the old or the new content, until its directory is synced
    none     anything; for facts that a reboot makes irrelevant
"""

_encode_json = json.JSONEncoder(separators=(",", ":")).encode


def replace(path: str | os.PathLike[str], data: bytes, *, sync: Sync = "all") -> None:
    """Replace a file atomically."""
    path = os.fspath(path)
    handle = _open_for_writing(path + ".new")
    try:
        _write_all(handle, data)
        if os.lseek(handle, 0, os.SEEK_END) > len(data):  # truncate last, to reuse the space that `reserve` allocated
            os.ftruncate(handle, len(data))
        if sync != "none":
            os.fsync(handle)
    finally:
        os.close(handle)
    os.replace(path + ".new", path)
    if sync == "all":
        sync_directory(os.path.dirname(path))


def reserve(path: str | os.PathLike[str]) -> None:
    """Preallocate RESERVED_BYTES for the next `replace` of this file, so that it succeeds on a full disk."""
    handle = _open_for_writing(os.fspath(path) + ".new")
    try:
        _write_all(handle, bytes(RESERVED_BYTES))
    finally:
        os.close(handle)


def touch(path: str | os.PathLike[str]) -> None:
    """Create an empty marker file, without syncing it."""
    os.close(_open_for_writing(path))


def _open_for_writing(path: str | os.PathLike[str]) -> int:
    """Open or create a private file, without truncating it."""
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, PRIVATE_FILE)


def _write_all(handle: int, data: bytes) -> None:
    while data:
        data = data[os.write(handle, data) :]


def replace_json(path: str | os.PathLike[str], value: object, *, sync: Sync = "all") -> None:
    replace(path, encode_json(value), sync=sync)


def encode_json(value: object) -> bytes:
    return _encode_json(value).encode()


def sync_directory(path: str | os.PathLike[str]) -> None:
    handle = os.open(path or ".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


def read_to_end(handle: int) -> bytes:
    chunks = []
    while chunk := os.read(handle, READ_BYTES):
        chunks.append(chunk)
    return b"".join(chunks)


def read_bytes(path: str | os.PathLike[str]) -> bytes:
    handle = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return read_to_end(handle)
    finally:
        os.close(handle)


def read_json(path: str | os.PathLike[str]) -> dict[str, Any] | None:
    """Return the JSON object in a file, or None if the file is missing or invalid."""
    try:
        value = json.loads(read_bytes(path).decode())
    except (OSError, ValueError):
        return None
    return value if isinstance(value, dict) else None


def memory_file(data: bytes) -> int:
    """Return a descriptor of an anonymous in-memory file that holds `data`, at offset 0. Raises OSError."""
    handle: int = -1 if memfd_create is None else memfd_create(b"rmctl", MFD_CLOEXEC)
    if handle < 0:
        handle = os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, PRIVATE_FILE)  # noqa: S108 - no name
    try:
        _write_all(handle, data)
        os.lseek(handle, 0, os.SEEK_SET)
    except OSError:
        os.close(handle)
        raise
    return handle


def write_fence(path: str | os.PathLike[str], deadline: float) -> None:
    """Store the deadline, in seconds since boot. It is written in place so that this works on a full disk."""
    handle = _open_for_writing(path)
    try:
        os.pwrite(handle, FENCE.pack(deadline, deadline), 0)
    finally:
        os.close(handle)


def read_fence(path: str | os.PathLike[str]) -> float:
    """Return the deadline, or 0 (already expired) if there is none. A torn read returns the earlier deadline."""
    try:
        return float(min(FENCE.unpack_from(read_bytes(path))))
    except (OSError, struct.error):
        return 0.0
