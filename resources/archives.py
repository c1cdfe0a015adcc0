"""Reads blobs, which are gzipped tar archives, and rejects those that are unsafe or too large to unpack.

A blob's digest is that of the uncompressed archive, so it does not depend on the compressor. A blob holds either the
contents of a directory, or one regular file named `.`.
"""

from __future__ import annotations

import gzip
import hashlib
import posixpath
import tarfile
import zlib
from collections.abc import Iterator
from typing import IO, Literal, NamedTuple, cast

from rmctl.resources.quantities import MIB
from rmctl.resources.records.blobs import MAX_ENTRIES, MAX_UNPACKED_BYTES, ROOT, blob_digest

MAX_HEADER_BYTES = 64 * 1024
"""Limits an entry's extended headers, which are read into memory, and the padding at the end of the archive."""
MAX_ARCHIVE_BYTES = MAX_UNPACKED_BYTES + 4096 * MAX_ENTRIES
MAX_PATH_BYTES = 2048
MAX_NAME_BYTES = 255
READ_BYTES = 256 * 1024
EntryType = Literal["file", "directory", "symlink"]
TYPES: dict[bytes, EntryType] = {
    tarfile.REGTYPE: "file",
    tarfile.AREGTYPE: "file",
    tarfile.DIRTYPE: "directory",
    tarfile.SYMTYPE: "symlink",
}


class InvalidArchive(Exception):
    """The message says what is wrong with the archive."""


class ArchiveEntry(NamedTuple):
    """An entry of an archive. `path` is normalized and relative, and `target` is the target of a symlink."""

    path: str
    type: EntryType
    executable: bool = False
    target: str = ""


def list_entries(blob: IO[bytes], digest: str) -> list[ArchiveEntry]:
    """Check a whole blob, and return its entries. Raises InvalidArchive and OSError."""
    return [entry for entry, _ in read_entries(blob, digest)]


def read_entries(blob: IO[bytes], digest: str) -> Iterator[tuple[ArchiveEntry, Iterator[bytes]]]:
    """Yield each entry with its content, and each directory before the entries in it. The root directory is omitted.

    Raises InvalidArchive and OSError. The digest can only be checked after the last entry.
    """
    stream, seen, size = _Stream(blob), dict[str, EntryType](), 0
    try:
        with tarfile.open(fileobj=cast("IO[bytes]", stream), mode="r|", encoding="utf-8") as archive:
            for member in archive:
                entry, size = check_entry(member), size + member.size
                if member.size < 0 or size > MAX_UNPACKED_BYTES:
                    raise InvalidArchive(f"is larger than {MAX_UNPACKED_BYTES // MIB} MiB when unpacked")
                stream.allow(member.size)
                content = _content(archive, member)
                for added in add_entry(seen, entry):
                    if len(seen) - 1 > MAX_ENTRIES:
                        raise InvalidArchive(f"has more than {MAX_ENTRIES} files and directories")
                    if (added.path, added.type) != (ROOT, "directory"):
                        yield added, content if added is entry else iter(())
                for _ in content:
                    pass
                stream.allow(0)
        while padding := stream.read(READ_BYTES):
            if any(padding):
                raise InvalidArchive("has data after its last entry")
    except (tarfile.TarError, ValueError) as error:
        raise InvalidArchive(f"is not a tar archive: {error}") from None
    if stream.digest != digest:
        raise InvalidArchive(f"has the digest {stream.digest}")


class _Stream:
    """Decompresses and hashes a blob, and fails if more is read than was allowed."""

    def __init__(self, blob: IO[bytes]) -> None:
        self._file = gzip.GzipFile(fileobj=blob, mode="rb")
        self._hash = hashlib.sha256()
        self._position = 0
        self._limit = MAX_HEADER_BYTES

    @property
    def digest(self) -> str:
        return blob_digest(self._hash.hexdigest())

    def allow(self, content_bytes: int) -> None:
        self._limit = min(self._position + content_bytes + MAX_HEADER_BYTES, MAX_ARCHIVE_BYTES)

    def read(self, size: int) -> bytes:
        try:
            data = self._file.read(size)
        except (gzip.BadGzipFile, EOFError, zlib.error) as error:
            raise InvalidArchive(f"is not valid gzip data: {error}") from None
        self._position += len(data)
        if self._position > self._limit:
            raise InvalidArchive("has oversized headers or padding")
        self._hash.update(data)
        return data


def check_entry(member: tarfile.TarInfo) -> ArchiveEntry:
    path, entry_type = posixpath.normpath(member.name), TYPES.get(member.type)
    if path.startswith("/") or ".." in member.name.split("/") or "\0" in path + member.linkname:
        raise InvalidArchive(f"has a path outside its directory: {member.name[:200]!r}")
    encoded = path.encode(errors="surrogateescape")
    if len(encoded) > MAX_PATH_BYTES or max(map(len, encoded.split(b"/"))) > MAX_NAME_BYTES:
        raise InvalidArchive(f"has a path that is too long: {path[:200]!r}")
    if entry_type is None or member.issparse():
        raise InvalidArchive(f"has an entry that is not a regular file, a directory or a symlink: {path!r}")
    if entry_type == "symlink" and (path == ROOT or not 0 < len(member.linkname) <= MAX_PATH_BYTES):
        raise InvalidArchive(f"has an invalid symlink: {path!r}")
    return ArchiveEntry(path, entry_type, entry_type == "file" and bool(member.mode & 0o100), member.linkname)


def _content(archive: tarfile.TarFile, member: tarfile.TarInfo) -> Iterator[bytes]:
    file = archive.extractfile(member) if member.isreg() else None
    while file is not None and (data := file.read(READ_BYTES)):
        yield data


def add_entry(seen: dict[str, EntryType], entry: ArchiveEntry) -> list[ArchiveEntry]:
    """Add an entry to `seen`, and return it after any parent directories that the archive has not listed."""
    if entry.path in seen:
        raise InvalidArchive(f"lists {entry.path!r} twice, or after its contents")
    added = [entry]
    while added[-1].path != ROOT and (parent := posixpath.dirname(added[-1].path) or ROOT) not in seen:
        added.append(ArchiveEntry(parent, "directory"))
    if added[-1].path != ROOT and seen[parent] != "directory":
        raise InvalidArchive(f"has an entry below a {seen[parent]}: {entry.path!r}")
    seen.update((new.path, new.type) for new in added)
    return added[::-1]
