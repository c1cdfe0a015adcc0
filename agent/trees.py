"""Copies a file or directory tree as a streamed tar archive, without following symlinks on either side."""

from __future__ import annotations

import errno
import os
import posixpath
import shutil
import stat
import tarfile
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import IO, cast

from rmctl.resources.archives import MAX_HEADER_BYTES, READ_BYTES, EntryType, InvalidArchive, add_entry, check_entry
from rmctl.resources.records.blobs import ROOT

Member = tuple[tarfile.TarInfo, Iterable[bytes]]
"""A header and its content, which must be read before the next member. Names are relative to the tree, which is `.`."""
Warn = Callable[[str], None]

OPEN_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
STAGING_PREFIX = ".rmctl-copy-"
MAX_DEPTH = 200
TYPES = {stat.S_IFREG: tarfile.REGTYPE, stat.S_IFDIR: tarfile.DIRTYPE, stat.S_IFLNK: tarfile.SYMTYPE}
NOUNS = {tarfile.REGTYPE: "file", tarfile.LNKTYPE: "file", tarfile.DIRTYPE: "directory", tarfile.SYMTYPE: "symlink"}
SPECIAL = "not a file, a directory or a symlink"
TOTAL_BYTES = "comment"
"""The extended header that holds a tree's size. Every tar program ignores it."""


class FileError(Exception):
    """A file cannot be read or written. `path` is relative to the tree."""

    def __init__(self, path: str, code: int | None, reason: str) -> None:
        super().__init__(path, code, reason)
        self.path, self.code, self.reason = path, code, reason[:1].lower() + reason[1:]


def walk(parent: int, name: str, warn: Warn) -> Iterator[Member]:
    """Yield the tree `name` in the directory `parent`. The first header also has the total size. Raises FileError."""
    total_bytes = sum(header.size for header, _ in _walk(parent, name, ROOT, lambda _warning: None))
    for header, content in _walk(parent, name, ROOT, warn):
        header.pax_headers = {TOTAL_BYTES: str(total_bytes)} if header.name == ROOT else {}
        yield header, content


def entry(parent: int, name: str, path: str) -> Iterator[Member]:
    """Yield one entry as `path`, without a directory's contents. Raises FileError."""
    with closing(_walk(parent, name, path, lambda _warning: None)) as members:
        yield next(members)


def _walk(parent: int, name: str, path: str, warn: Warn) -> Generator[Member, None, None]:
    with naming(path):
        status = os.lstat(name, dir_fd=parent)
        header = _header(path, TYPES.get(stat.S_IFMT(status.st_mode), b""), status.st_mode, status.st_mtime)
        if header.isreg():
            with _open_file(parent, name) as file:
                header.size = os.fstat(file.fileno()).st_size
                yield header, _read(file, path, header.size)
        elif header.issym():
            header.linkname = os.readlink(name, dir_fd=parent)
            yield header, ()
        elif not header.isdir():
            raise FileError(path, errno.ENODEV, SPECIAL)
        elif path.count("/") >= MAX_DEPTH:
            raise FileError(path, errno.EINVAL, f"nested more than {MAX_DEPTH} directories deep")
        else:
            with open_below(parent, name) as directory:
                yield header, ()
                for child in sorted(os.listdir(directory)):  # noqa: PTH208 - a descriptor
                    try:
                        yield from _walk(directory, child, join(path, child), warn)
                    except FileError as error:
                        if error.code not in (errno.ENOENT, errno.ENODEV):  # a running job may remove files
                            raise
                        warn(f'skipped "{error.path}": {error.reason}')


def _open_file(parent: int, name: str) -> IO[bytes]:
    return os.fdopen(os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent), "rb", buffering=0)


def _read(file: IO[bytes], path: str, size: int) -> Iterator[bytes]:
    """Yield the first `size` bytes, so that a file that is growing can still be copied."""
    with naming(path):
        while size:
            if not (data := file.read(min(size, READ_BYTES))):
                raise FileError(path, errno.EIO, "truncated during the copy")
            size -= len(data)
            yield data


def nest(members: Iterable[Member], name: str) -> Iterator[Member]:
    """Yield a new directory that contains the tree as `name`. For `.`, that is the tree itself."""
    for header, content in members:
        if header.name == ROOT and name != ROOT:
            yield _header(ROOT, tarfile.DIRTYPE, 0o755, header.mtime), ()
        header.name = join(name, header.name)
        header.linkname = join(name, header.linkname) if header.islnk() else header.linkname
        yield header, content


def encode(members: Iterable[Member], name: str, owner: tuple[int, int] = (0, 0)) -> Iterator[bytes]:
    """Yield an archive whose top-level entry is `name`, in chunks of about READ_BYTES."""
    pending = bytearray()
    for header, content in members:
        renamed = _header(join(name, header.name), header.type, header.mode, header.mtime)
        renamed.size, renamed.pax_headers, (renamed.uid, renamed.gid) = header.size, header.pax_headers, owner
        renamed.linkname = join(name, header.linkname) if header.islnk() else header.linkname
        pending += renamed.tobuf(tarfile.PAX_FORMAT, "utf-8", "surrogateescape")
        for data in content if header.size else [b""]:
            pending += data
            if len(pending) >= READ_BYTES:
                yield bytes(pending)
                pending.clear()
        pending += bytes(-header.size % tarfile.BLOCKSIZE)
    yield bytes(pending) + bytes(2 * tarfile.BLOCKSIZE)


def decode(chunks: Iterable[bytes], name: str, warn: Warn) -> Iterator[Member]:
    """Yield an archive's members, each after its directory. Its only top-level entry must be `name`.

    Raises InvalidArchive. Ends only after `chunks` has, so a failure that follows the last member still raises.
    """
    reader, seen = _Reader(chunks), dict[str, EntryType]()
    for member in reader.headers():
        if member.isdev():
            warn(f'skipped "{member.name}": {SPECIAL}')
            continue
        is_hard_link = member.islnk()
        member.type = tarfile.REGTYPE if is_hard_link else member.type
        entry = check_entry(member)
        path = _relative(entry.path, name)
        for implied in add_entry(seen, entry._replace(path=path))[:-1]:
            yield _header(implied.path, tarfile.DIRTYPE, 0o755, member.mtime), ()
        header = _header(path, tarfile.REGTYPE if member.isreg() else member.type, member.mode, member.mtime)
        header.linkname = member.linkname
        header.pax_headers = {key: value for key, value in member.pax_headers.items() if key == TOTAL_BYTES}
        if is_hard_link:
            header.type, header.linkname = tarfile.LNKTYPE, _relative(posixpath.normpath(member.linkname), name)
            if seen.get(header.linkname) != "file" or header.linkname == path:
                raise InvalidArchive(f"has a hard link to a file that it does not contain: {member.name!r}")
        header.size = member.size if header.isreg() else 0
        yield header, reader.content(header.size)
    if not seen:
        raise InvalidArchive("is empty")


def _relative(path: str, name: str) -> str:
    if name != ROOT and not f"{path}/".startswith(f"{name}/"):
        raise InvalidArchive(f"has an entry that was not requested: {path[:200]!r}")
    if path.count("/") > MAX_DEPTH:
        raise InvalidArchive(f"is nested more than {MAX_DEPTH} directories deep")
    return path if name == ROOT else path[len(name) + 1 :] or ROOT


class _Reader:
    """A file for `tarfile` that only moves forward. Unlike `tarfile`, it never takes damage for the archive's end."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = iter(chunks)
        self._rest = memoryview(b"")
        self._position = self._header_bytes = 0
        self._last = b""

    def headers(self) -> Iterator[tarfile.TarInfo]:
        try:
            archive = tarfile.TarFile(fileobj=cast("IO[bytes]", self), encoding="utf-8")
            while (member := archive.next()) is not None:
                if member.size < 0 or not abs(member.mtime) < 2**62:
                    raise InvalidArchive(f"has an invalid size or time: {member.name[:200]!r}")
                archive.members, self._header_bytes = [], 0  # type: ignore[attr-defined]
                yield member
        except (tarfile.TarError, ValueError, IndexError, RecursionError) as error:
            raise InvalidArchive(f"is not a tar archive: {error}") from None
        if any(self._last) or any(self._rest) or any(map(any, self._chunks)):
            raise InvalidArchive("has a damaged header, or data after its last entry")

    def content(self, size: int) -> Iterator[bytes]:
        while size > 0:
            while not self._rest:
                if (chunk := next(self._chunks, None)) is None:
                    raise InvalidArchive("is incomplete")
                self._rest = memoryview(chunk)
            data, self._rest = bytes(self._rest[:size]), self._rest[size:]
            self._position, size = self._position + len(data), size - len(data)
            yield data

    def read(self, size: int) -> bytes:
        self._header_bytes += abs(size)
        if self._header_bytes > MAX_HEADER_BYTES:
            raise InvalidArchive("has oversized headers")
        self._last = b"".join(self.content(size))
        return self._last

    def tell(self) -> int:
        return self._position

    def seek(self, position: int) -> None:
        for _ in self.content(position - self._position):
            pass


def extract(members: Iterable[Member], parent: int, name: str) -> None:
    """Create the tree `name` in the directory `parent`, or merge into it. Raises FileError.

    The members are staged in a hidden directory, and nothing else changes unless all of them arrive. An entry replaces
    only one of its own type, and existing directories keep their modes.
    """
    staging = f"{STAGING_PREFIX}{os.urandom(6).hex()}"
    with naming(ROOT):
        exists = find_type(parent, name) == "directory"
        base, name = (name, ROOT) if exists else (ROOT, name)  # stage inside a directory: it may be a mount point
        with open_below(parent, base) as directory:
            try:
                os.mkdir(staging, 0o700, dir_fd=directory)
                headers = [_stage(directory, join(staging, name), exists, *member) for member in members]
                _commit(directory, staging, name, headers)
            finally:
                shutil.rmtree(staging, ignore_errors=True, dir_fd=directory)


def _stage(parent: int, tree: str, exists: bool, header: tarfile.TarInfo, content: Iterable[bytes]) -> tarfile.TarInfo:
    with naming(header.name), _open_parent(parent, join(tree, header.name)) as (directory, name):
        if header.name == ROOT and exists:
            _check_replaces(header, "directory")
        elif header.isdir():
            os.mkdir(name, 0o700, dir_fd=directory)
        elif header.issym():
            os.symlink(header.linkname, name, dir_fd=directory)
        elif header.islnk():
            with _open_parent(parent, join(tree, header.linkname)) as original, _open_file(*original) as file:
                content = _read(file, header.name, os.fstat(file.fileno()).st_size)
                create_file(name, content, header.mode, parent=directory)
        else:
            create_file(name, content, header.mode, parent=directory)
        if not header.isdir():
            os.utime(name, (header.mtime, header.mtime), dir_fd=directory, follow_symlinks=False)
    return header


def _commit(parent: int, staging: str, name: str, headers: list[tarfile.TarInfo]) -> None:
    merged, moves = set[str](), list[str]()
    for header in headers:
        if header.name == ROOT or (posixpath.dirname(header.name) or ROOT) in merged:
            with naming(header.name), _open_parent(parent, join(name, header.name)) as target:
                _check_replaces(header, existing := find_type(*target))
            (merged.add if existing == "directory" else moves.append)(header.name)
    for path in moves:
        with (
            naming(path),
            _open_parent(parent, join(staging, name, path)) as (source, entry),
            _open_parent(parent, join(name, path)) as (destination, _),
        ):
            os.rename(entry, entry, src_dir_fd=source, dst_dir_fd=destination)
    for header in reversed(headers):  # last, because a read-only directory can be neither filled nor moved
        if header.isdir() and header.name not in merged:
            with naming(header.name), open_below(parent, join(name, header.name)) as directory:
                os.utime(directory, (header.mtime, header.mtime))
                os.fchmod(directory, header.mode)


def find_type(parent: int, name: str) -> str | None:
    with suppress(FileNotFoundError):
        return NOUNS.get(TYPES.get(stat.S_IFMT(os.lstat(name, dir_fd=parent).st_mode), b""), "special file")
    return None


def _check_replaces(header: tarfile.TarInfo, existing: str | None) -> None:
    if existing not in (None, NOUNS[header.type]):
        raise OSError(errno.EEXIST, f"a {NOUNS[header.type]} cannot replace a {existing}")


def create_file(
    path: str | os.PathLike[str], content: Iterable[bytes], mode: int, *, parent: int | None = None, owner: int = -1
) -> None:
    """Write a new file, which is private until it is complete."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
    with os.fdopen(os.open(path, flags, 0o600, dir_fd=parent), "wb") as file:
        file.writelines(content)
        if owner != -1:
            os.fchown(file.fileno(), owner, -1)
        os.fchmod(file.fileno(), mode)


@contextmanager
def open_directory(path: str | os.PathLike[str]) -> Iterator[int]:
    """Open a directory whose path is trusted."""
    handle = os.open(path, OPEN_DIRECTORY & ~os.O_NOFOLLOW)
    try:
        yield handle
    finally:
        os.close(handle)


@contextmanager
def open_below(parent: int, path: str) -> Iterator[int]:
    """Open a directory one component at a time. A symlink raises OSError with ENOTDIR or ELOOP."""
    handle = os.dup(parent)
    try:
        for component in filter(None, path.split("/")):
            previous, handle = handle, os.open(component, OPEN_DIRECTORY, dir_fd=handle)
            os.close(previous)
        yield handle
    finally:
        os.close(handle)


@contextmanager
def _open_parent(parent: int, path: str) -> Iterator[tuple[int, str]]:
    with open_below(parent, posixpath.dirname(path)) as directory:
        yield directory, posixpath.basename(path)


@contextmanager
def naming(path: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise FileError(path, error.errno, error.strerror or str(error)) from error


def _header(path: str, entry_type: bytes, mode: int, mtime: float) -> tarfile.TarInfo:
    header = tarfile.TarInfo(path)
    header.type, header.mode, header.mtime = entry_type, mode & 0o777, int(mtime)
    return header


def size_of(root: tarfile.TarInfo) -> int:
    """Return a tree's size in bytes, given its first header. An engine does not report a directory's, which gives 0."""
    total = root.pax_headers.get(TOTAL_BYTES, "")
    return int(total) if total.isdecimal() and len(total) < 20 else root.size


def name_of(path: str) -> str:
    """Return the name of a path's copy, or `.` if the path stands for a directory's contents."""
    name = posixpath.basename(path.rstrip("/"))
    return ROOT if name in ("", "..") else name


def join(*paths: str) -> str:
    return posixpath.normpath(posixpath.join(*paths))
